"""Checks that all ranks pass the same tensor names to a collective call.

Rules:

- A difference raises MismatchError on every rank, before any data is sent. It names both sides.
- The call itself does not need the other ranks yet, and the root of a broadcast may be far ahead of
  its readers. So a rank waits for the others' answers for MOMENT seconds only, and only at the
  first call with a set of tensors.
- Answers that arrive later are compared by a thread, which ends the job if they differ.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias

import torch

from gradsum.errors import GradsumError, MismatchError, PeerLost, StallTimeout
from gradsum.proto.codec import pack
from gradsum.ranges import format_ranges
from gradsum.worker.calls.client import Client
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors.wire_bytes import dtype_name

MOMENT: Final = 5.0
"""Seconds to wait for the other ranks' answers before the call continues without them."""

Signature: TypeAlias = tuple[str, str]
"""A tensor's name, and a text (dtype and shape) that must be the same on all ranks."""

_HINT: Final = "build the same model on every rank before this call, and pass the same part of it"


def entries(pairs: Iterable[tuple[str, torch.Tensor]], place: str = "") -> list[Signature]:
    """The entries of named tensors. place: put before each name."""
    return [(f"{place}{name}", f"{dtype_name(t.dtype)}{list(t.shape)}") for name, t in pairs]


def require_same(
    client: Client, call: str, named: Iterable[Signature], root: int, *, wait: bool = True
) -> None:
    """Raise MismatchError unless all ranks pass the same root and tensors, in any order.

    call: describes the operation; the n-th call with this text on one rank is compared with the
    n-th on the others. wait: False if the call must return at once.
    """
    mine, session = sorted(named), client.session
    digest = _digest(mine)
    answer = session.gather_async(call, (root, len(mine), digest))
    known = client.turn(f"{call} {digest.hex()}") > 0
    moment = MOMENT if wait and not known else 0.0
    try:
        seen = answer(moment)
    except StallTimeout:
        later = threading.Thread(
            target=_look_later,
            args=(session, call, mine, answer),
            name="gradsum-alike",
            daemon=True,
        )
        later.start()
    except PeerLost:
        return  # a rank that has left makes no call; if that matters, the sums will report it
    else:
        _compare(session, call, mine, seen)


def require_same_once(
    client: Client, call: str, named: Iterable[Signature], root: int, *, wait: bool = True
) -> None:
    """``require_same`` for calls that are made in every step: only the first one with the same
    arguments is compared. Elastic jobs are not checked, since workers that join make their first
    call later."""
    named = tuple(named)
    if not client.session.elastic and client.turn(f"{call} {root} {named}") == 0:
        require_same(client, call, named, root, wait=wait)


def require_same_settings(client: Client, what: str, mine: str) -> None:
    """Raise MismatchError on all ranks unless each passes the same text; blocks until all have."""
    seen = client.session.gather(f"settings of {what}", mine)
    if len(set(seen.values())) > 1:
        raise MismatchError(
            f"ranks call {what} with different settings: {format_by_rank(seen)}",
            hint="pass the same arguments on every rank",
        )


def _look_later(
    session: Session, call: str, mine: list[Signature], answer: Callable[[float], dict[int, Any]]
) -> None:
    try:
        _compare(session, call, mine, answer(session.settings.stall_timeout))
    except MismatchError as error:
        session.fail(error)
    except GradsumError:
        return  # the job has ended, or the others never made the call


def _compare(session: Session, call: str, mine: list[Signature], seen: Mapping[int, Any]) -> None:
    if len({tuple(value) for value in seen.values()}) == 1:
        return
    roots = {rank: f"rank {value[0]}" for rank, value in seen.items()}
    if len(set(roots.values())) > 1:
        hint = "if the root is computed, all ranks must get the same result: use broadcast_object()"
        raise MismatchError(
            f"ranks name different roots in {call}: {format_by_rank(roots)}", hint=hint
        )
    counts = {rank: f"{value[1]} tensors" for rank, value in seen.items()}
    text = f"ranks name different tensors in {call}: {format_by_rank(counts)}"
    name = None
    try:
        most = max(value[1] for value in seen.values())
        first = _first_difference(session, f"{call}: difference", mine, most)
    except PeerLost:  # a rank has continued without this check, and has ended
        first = {}
    if first:
        name = min(entry[0] for entry in first.values() if entry)
        found = {
            rank: entry[1] if entry and entry[0] == name else "missing"
            for rank, entry in first.items()
        }
        text += f"; the first that differs is {name!r}, {format_by_rank(found)}"
    raise MismatchError(text, tensor=name, hint=_HINT)


def _first_difference(
    session: Session, tag: str, mine: list[Signature], most: int
) -> dict[int, Any]:
    """Each rank's entry at the first place where the sorted lists differ. A binary search over
    hashes of prefixes, so that little is sent for lists of any length."""
    same, other = 0, most  # lengths of a prefix that is equal, and of one that is not
    while other - same > 1:
        middle = (same + other) // 2
        digests = session.gather(tag, _digest(mine[:middle])).values()
        if len(set(digests)) == 1:
            same = middle
        else:
            other = middle
    return session.gather(tag, mine[same] if same < len(mine) else ())


def format_by_rank(by_rank: Mapping[int, str]) -> str:
    """``4 tensors on rank 0, 6 tensors on ranks 1-3``."""
    found: dict[str, set[int]] = {}
    for rank, text in sorted(by_rank.items()):
        found.setdefault(text, set()).add(rank)
    return ", ".join(
        f"{text} on rank{'s' if len(ranks) > 1 else ''} {format_ranges(ranks)}"
        for text, ranks in found.items()
    )


def _digest(named: list[Signature]) -> bytes:
    return hashlib.blake2b(pack(named), digest_size=16).digest()
