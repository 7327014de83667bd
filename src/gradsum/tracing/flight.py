"""The format of flight records.

A file is JSON lines: a Head in the first line, then one Event per line, with fields by name. Times
are seconds of the writer's monotonic clock unless stated otherwise.
"""

from __future__ import annotations

from typing import Final, NamedTuple

FORMAT: Final = 1  # version

AWAITED_CALL: Final = "the call in which other ranks wait for it"
"""The name in ``Head.awaited`` by which a worker says that the job waits for it."""


class Event(NamedTuple):
    """One event in a flight record.

    Attributes:
        at: the timestamp.
        key: the key of the unit or tensor.
        tensor: its name.
        peer: the server index in a worker's record, the rank in a server's.
    """

    at: float
    kind: str
    key: int | None = None
    slice: int | None = None
    version: int | None = None
    peer: int | None = None
    text: str = ""
    tensor: str = ""


class Waiting(NamedTuple):
    """A pending operation of a worker.

    Attributes:
        missing: ranks that have not contributed, as far as servers have reported.
        slices: number of slices by phase.
        lacks: tensors of the same buffer that this rank has not pushed yet.
    """

    tensor: str
    version: int
    since: float
    missing: tuple[int, ...] | None
    unit: int
    slices: dict[str, int]
    lacks: tuple[str, ...]


class Round(NamedTuple):
    """An incomplete sum on a server. ``slices`` counts the slices that lack the same ranks."""

    unit: int
    tensor: str
    version: int
    missing: tuple[int, ...]
    slices: int


class Seen(NamedTuple):
    """A member as the coordinator sees it.

    Attributes:
        age: seconds since its last message.
        idle: seconds since a worker's script last called gradsum.
    """

    role: str
    number: int
    host: str
    pid: int
    state: str
    age: float
    idle: float = 0.0


class Head(NamedTuple):
    """The header of a flight record: the process, its clocks, the trigger and pending work."""

    format: int
    role: str
    number: int | None
    reason: str
    host: str
    pid: int
    clock: str
    at: float
    wall: float
    events: int
    threads: dict[str, tuple[str, ...]]
    coordinator: str
    job: str
    epoch: int
    members: tuple[tuple[int, int], ...]
    idle: float = 0.0
    step: int = 0
    waiting: tuple[Waiting, ...] = ()
    rounds: tuple[Round, ...] = ()
    seen: tuple[Seen, ...] = ()
    awaited: tuple[tuple[str, tuple[int, ...]], ...] = ()  # ranks, by gather or fence
    failure: str = ""
    speaks_for: tuple[int, ...] = ()  # the ranks behind a relay; its record says which are missing
