"""Makes the ranks count steps alike again, when they create a group of all ranks after an abort.

Plans change at a step, and each all-reduce of all ranks is one. Before an abort, some ranks have
usually started more of them than others.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from gradsum.worker.compat.c10d import Store
from gradsum.worker.interfaces import Session
from gradsum.worker.session.session import Session as Networked

_KEY: Final = "ranks after an abort"


def announce_abort(session: Session, store: Store) -> None:
    """Tell the others if this rank has aborted a group. Call it before the new group connects."""
    if isinstance(session, Networked) and not session.are_steps_aligned:
        store.add(_KEY, 1)


def align_steps_after_abort(session: Session, store: Store) -> None:
    """Align the steps if any rank has announced an abort. Call it once the group has connected."""
    count = 0
    with suppress(RuntimeError):  # the store's host has exited, so it does not wait for this
        count = store.add(_KEY, 0)
    if count and isinstance(session, Networked):
        session.align_steps()
