"""Checks that the ranks of a process group have chosen alike, without waiting for each other."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from gradsum.errors import ConfigError
from gradsum.worker.interfaces import Session

if TYPE_CHECKING:  # torch can be built without torch.distributed
    from gradsum.worker.compat.c10d import Store


def agree_on(store: Store, key: str, proposal: object) -> Any:
    """Return the first proposal that any rank has made for a key, within the store's timeout."""
    if store.add(f"{key}/proposals", 1) == 1:  # not all stores have compare_set
        store.set(key, json.dumps(proposal))
    return json.loads(store.get(key))


def require_same_choice(session: Session, store: Store, key: str, own: str, hint: str) -> None:
    """Fail the job unless ``own``, a choice in words, is that of the first rank to get here."""
    try:
        first = store.compare_set(key, "", f"{session.rank} {own}")
    except RuntimeError, TypeError:  # a script's own store may lack this method
        return
    rank, _, value = first.decode().partition(" ")
    if value and value != own:
        text = f"rank {rank} has {value}, but rank {session.rank} has {own}"
        error = ConfigError(text, peer=f"rank {rank}", hint=hint)
        session.fail(error.renew())
        raise error


def require_same_settings(session: Session, store: Store) -> None:
    """Fail the job if ranks differ in a setting that changes what they send.

    Call it before a group connects, so that the other ranks are still waiting and see the error.
    """
    collectives = f"--collectives {session.settings.collectives}"
    hint = "pass the same --collectives or GRADSUM_COLLECTIVES on all machines"
    require_same_choice(session, store, "collectives", collectives, hint)
    division = "--divide-last" if session.settings.divide_last else "--no-divide-last"
    hint = "pass --no-divide-last or GRADSUM_DIVIDE_LAST=0 on all machines, or on none"
    require_same_choice(session, store, "divide_last", division, hint)
    check = "--verify" if session.settings.verify else "no --verify"
    hint = "pass --verify or GRADSUM_VERIFY on all machines, or on none"
    require_same_choice(session, store, "verify", check, hint)
