"""Checks that all ranks pass the same tensor names to a collective call.

Rules:

- A difference raises MismatchError on every rank, before any data is sent. It names both sides.
- The call itself does not need the other ranks yet, and the root of a broadcast may be far ahead of
  the receivers. So a rank waits for the others' answers for CHECK_TIMEOUT seconds only, and only at
  the first call with a set of tensors.
- Answers that arrive later are compared by a thread, which fails the job if they differ.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import torch

from gradsum.errors import GradsumError, MismatchError, PeerLost, StallTimeout
from gradsum.proto.codec import pack
from gradsum.worker.calls.agreement import format_by_rank, require_equal
from gradsum.worker.calls.client import Client
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors.wire_bytes import dtype_name

CHECK_TIMEOUT: Final = 5.0
"""Seconds to wait for the other ranks' answers before the call continues without them."""

type Signature = tuple[str, str]
"""A tensor's name, and a string (dtype and shape) that must be the same on all ranks."""

_MAX_COMPARED: Final = 4096

_HINT: Final = "build the same model on every rank before this call, and pass the same part of it"


class _Compared(set[int]):
    """The hashes of the latest calls with different tensors."""

    def record(self, call: str, digest: bytes) -> bool:
        """Remember a call, and return whether it has been made before."""
        key = hash((call, digest))
        is_known = key in self
        if not is_known and len(self) >= _MAX_COMPARED:
            self.clear()
        self.add(key)
        return is_known


def entries(pairs: Iterable[tuple[str, torch.Tensor]], prefix: str = "") -> list[Signature]:
    """Return each tensor's prefixed name with its dtype and shape, for comparison across ranks."""
    return [(f"{prefix}{name}", f"{dtype_name(t.dtype)}{list(t.shape)}") for name, t in pairs]


def require_same(client: Client, call: str, named: Iterable[Signature], root: int) -> None:
    """Raise MismatchError unless all ranks pass the same root and tensors, in any order.

    Args:
        call: Describes the operation. The n-th calls with this string are compared across ranks.
    """
    mine, session = sorted(named), client.session
    digest = _digest(mine)
    answer = session.gather_async(call, (root, len(mine), digest))
    known = client.features.get(_Compared).record(call, digest)
    timeout = 0.0 if known else CHECK_TIMEOUT
    try:
        seen = answer(timeout)
    except StallTimeout:
        later = threading.Thread(
            target=_compare_in_background,
            args=(session, call, mine, answer),
            name="gradsum-alike",
            daemon=True,
        )
        later.start()
    except PeerLost:
        return  # a rank that has left makes no call; if that matters, the sums will report it
    else:
        _compare(session, call, mine, seen)


def require_same_settings(client: Client, what: str, mine: str) -> None:
    """Compare a settings string across ranks, blocking; raise MismatchError if it differs."""
    values = {f"ranks call {what} with different settings": mine}
    hint = "pass the same arguments on every rank"
    require_equal(client.session, f"settings of {what}", values, hint)


def _compare_in_background(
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
            f"ranks passed different roots in {call}: {format_by_rank(roots)}", hint=hint
        )
    counts = {rank: f"{value[1]} tensors" for rank, value in seen.items()}
    text = f"ranks passed different tensors in {call}: {format_by_rank(counts)}"
    name = None
    try:
        most = max(value[1] for value in seen.values())
        first = _first_difference(session, f"{call}: difference", mine, most)
    except PeerLost:  # a rank skipped this check and has exited
        first = {}
    if first:
        name = min(entry[0] for entry in first.values() if entry)
        signatures = {
            rank: entry[1] if entry and entry[0] == name else "missing"
            for rank, entry in first.items()
        }
        text += f"; the first that differs is {name!r}, {format_by_rank(signatures)}"
    raise MismatchError(text, tensor=name, hint=_HINT)


def _first_difference(
    session: Session, tag: str, mine: list[Signature], most: int
) -> dict[int, Any]:
    """Return each rank's entry at the first index where the ranks' sorted lists differ.

    This is a binary search over prefix hashes, so little is sent even for long lists.
    """
    same, other = 0, most  # lengths of a prefix that is equal, and of one that is not
    while other - same > 1:
        middle = (same + other) // 2
        digests = session.gather(tag, _digest(mine[:middle])).values()
        if len(set(digests)) == 1:
            same = middle
        else:
            other = middle
    return session.gather(tag, mine[same] if same < len(mine) else ())


def _digest(named: list[Signature]) -> bytes:
    return hashlib.blake2b(pack(named), digest_size=16).digest()
