"""Data frames: pushes to servers and sums to workers (I3).

A frame has a header, which describes one slice, an optional payload, and the sender's feedback on
the opposite direction. Job, rank and incarnations belong to the connection. channel.py encodes it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

PUSH: Final = 1
ABSENT: Final = 2
SUM: Final = 3
GIVEN: Final = 4  # a sum that a worker returns to the new owner of a slice (E4)
KINDS: Final = {PUSH: "PUSH", ABSENT: "ABSENT", SUM: "SUM", GIVEN: "GIVEN"}

STRICT_ORDER: Final = 1
"""The ``exponent`` of a push that must be added in rank order, even if it is sent twice (S6)."""

PLAIN: Final = 0  # the body of the message is the payload
PLACED: Final = 1  # it is a reference to the sender's shared memory
CONDENSED: Final = 2  # it is the condensed payload (condensing.py), unless that was no shorter

RELEASE: Final = struct.Struct("<IIQ")
"""Key, slice and version of a sum that a worker has used, or that a server declares stable (S4)."""

PRIORITY_OFFSET: Final = struct.calcsize("<BQIIQ")
"""The position of the priority in an encoded header, where the C extension reads it."""

Grant = tuple[int, int, int]
"""Flow-control credit, as cumulative byte offsets: seen, hold and limit (F1, F2)."""


class Header(NamedTuple):
    """The header of a data frame, which carries one slice of a tensor or of its sum.

    - exponent: the sum is payload * 2**exponent (S2). In a push, STRICT_ORDER or 0.
    - length: bytes of the whole payload, in whichever form it is sent.
    - members: the divisor that is left for the reader; in a push, 0 if the sum itself is wanted. In
      the push of a relay, the ranks that it represents, negative if one of them wants the sum.
    - present: number of ranks that pushed, or of pushes in a running value.
    - mask: which tensors of a packed buffer are present, bit i of byte i // 8; of a running value,
      whether it holds an odd number of pushes of rank i.
    """

    kind: int
    epoch: int
    key: int
    slice: int
    version: int
    priority: int
    encoding: int
    exponent: int
    length: int
    members: int
    present: int
    mask: bytes

    def __str__(self) -> str:
        return (
            f"{KINDS.get(self.kind, '?')} k{self.key}.{self.slice} v{self.version} e{self.epoch} "
            f"{self.length}B prio {self.priority}"
        )


new_header: Final[Callable[[tuple[Any, ...]], Header]] = partial(tuple.__new__, Header)
"""Creates a Header from a tuple of its fields, without the cost of a Python call."""


@dataclass(slots=True)
class Frame:
    """A data frame, as a protocol core receives or sends it.

    - peer: the other end: a server's index in the plan, or a rank.
    - payload: None if the header's length is 0. A received one may stand for a memoryview until it
      is read; see ``condensing.open_body``.
    - grant: credit for the opposite direction. releases: concatenated RELEASE entries.
    - condensed: the ``condensing.Body`` to send in place of the payload.
    - saved: bytes that condensing has left out of the payload, once that is known.
    - ranks: the number by which DDP may have divided the payload; not transmitted.
    - origin: the sender's record of the slice; not transmitted.
    - awaits_sum: whether its receiver will answer it with a sum; not transmitted.
    """

    peer: int
    header: Header
    payload: memoryview | None
    grant: Grant = (0, 0, 0)
    releases: bytes = b""
    condensed: Any = None
    origin: Any = None
    awaits_sum: bool = False
    saved: int = 0
    ranks: int = 1
