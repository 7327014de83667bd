"""Rounds of one slice: the open one, to which peers contribute, and the complete one (S2 to S4)."""

from __future__ import annotations

from typing import Any, NamedTuple

from gradsum.proto.data import Header
from gradsum.server.reduce.adder import Accumulator


class Push(NamedTuple):
    """What a peer contributes. payload None: ABSENT; ranks: how many it speaks for; present: how
    many of them have pushed; wide: payload has the wider type, see ``Part``."""

    payload: Any
    mask: int = 0
    ranks: int = 1
    present: int = 1
    wide: bool = False


class Round:
    """One open version of a slice. contributed: by peer, for how many ranks its push spoke. lifted:
    the sum of this machine is complete, and the one between machines awaited (L1)."""

    __slots__ = (
        "contributed",
        "later",
        "lifted",
        "mask",
        "order",
        "parked",
        "present",
        "priority",
        "sum",
        "version",
    )

    def __init__(self, version: int, order: tuple[int, ...] | None) -> None:
        self.version = version
        self.order = order
        self.lifted = False
        self.contributed: dict[int, int] = {}
        self.present = 0
        self.mask = 0
        self.priority = 1 << 62
        self.sum: Accumulator | None = None
        self.parked: dict[int, tuple[Push, int]] = {}
        self.later: set[int] = set()

    def turn(self, rank: int) -> bool:
        """Whether all ranks before ``rank`` have contributed; always true without an order."""
        if self.order is None:
            return True
        return all(r in self.contributed for r in self.order if r < rank)


class Done:
    """A complete version: immutable (S3), kept until no rank can ask for it (S4)."""

    __slots__ = (
        "exponent",
        "mask",
        "members",
        "nbytes",
        "owed",
        "payload",
        "present",
        "priority",
        "header",
        "version",
    )

    def __init__(self, round_: Round, payload: Any, exponent: int, members: int) -> None:
        self.version = round_.version
        self.priority = round_.priority
        self.present = round_.present
        self.mask = round_.mask
        self.payload = None if payload is None else memoryview(payload)
        self.nbytes = 0 if self.payload is None else self.payload.nbytes
        self.header: Header | None = None  # as it was last sent
        self.exponent = exponent
        self.members = members
        self.owed: set[int] = set()

    @classmethod
    def given(cls, version: int, payload: Any, header: Header, owed: set[int]) -> Done:
        """A sum that a lost server had completed, as one of its readers has kept it (E4)."""
        round_ = Round(version, None)
        round_.present = header.present
        round_.mask = int.from_bytes(header.mask, "little")
        round_.priority = header.priority
        done = cls(round_, payload, header.exponent, header.members)
        done.owed = owed
        return done
