"""Measures the rate that a slice size achieves, and whether a thread limits it. No I/O.

Time counts only while the senders push, so a job that mostly computes is judged by its transfers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from gradsum.scheduler.links.tcp_ceilings import read_amount
from gradsum.scheduler.tuning.slice_size import SATURATED

if TYPE_CHECKING:
    from gradsum.scheduler.coordinator.members.member import Member

PERIOD: Final = 4.0  # seconds of pushing that one measurement covers
MIN_PUSHING: Final = 0.05  # of all time; below it, a thread's idle work could pass for transfers
IDLE_CORES: Final = 0.8  # load up to which a busy thread runs, and does not just wait for a core


class Measurement(NamedTuple):
    """What the senders have achieved in one period, in bytes of gradients per second and machine.

    Attributes:
        size: The slice size.
        busy_thread: Whether the thread of a worker, relay or server was busy beside idle cores.
    """

    size: int
    mean: float
    peak: float
    busy_thread: bool


class _Counters(NamedTuple):
    time: float
    busy: list[float]
    loads: list[float]


def _read_counters(members: Sequence[Member], now: float) -> _Counters:
    busy = [read_amount(member.info.get("busy_seconds")) for member in members]
    return _Counters(now, busy, [member.load for member in members])


def _read_pushed(sender: Member) -> float:
    return read_amount(sender.info.get("pushed_plain", sender.info.get("pushed")))


class SliceMeter:
    """Divides the heartbeats of a job's members into periods, all with slices of ``size`` bytes.

    Args:
        skip_first: Discard the first period, whose rates may be those of the previous size.
    """

    def __init__(self, size: int, *, skip_first: bool = False) -> None:
        self.size = size
        self._skips = skip_first
        self._start: _Counters | None = None
        self._pushed = 0.0  # by the sender that has pushed most
        self._seconds = self._nbytes = self._peak = 0.0

    def add_sample(
        self,
        senders: Sequence[Member],
        servers: Sequence[Member],
        rate: float,
        link: float,
        now: float,
    ) -> Measurement | None:
        """Follow the members' counters, and return a measurement if they complete a period.

        ``rate`` and ``link`` are the bytes of gradients per second of a sender and of a machine.
        """
        members, pushed = (*senders, *servers), max(map(_read_pushed, senders))
        seconds, self._pushed = (pushed - self._pushed) / rate, pushed
        start = self._start
        if start is None or len(start.busy) != len(members) or seconds < 0:  # other processes
            self._begin(_read_counters(members, now))
            return None
        if seconds:
            self._seconds += seconds
            self._nbytes += seconds * link
            self._peak = max(self._peak, link)
        if self._seconds < PERIOD:
            return None
        end = _read_counters(members, now)
        mean, busy_thread = self._nbytes / self._seconds, self._has_busy_thread(start, end)
        found = None if self._skips else Measurement(self.size, mean, self._peak, busy_thread)
        self._skips = False
        self._begin(end)
        return found

    def _begin(self, counters: _Counters) -> None:
        self._start = counters
        self._seconds = self._nbytes = self._peak = 0.0

    def _has_busy_thread(self, start: _Counters, end: _Counters) -> bool:
        elapsed = end.time - start.time
        pushing = min(self._seconds, elapsed)  # it follows from a rate, which may be understated
        least = SATURATED * max(pushing, MIN_PUSHING * elapsed)
        loads = map(max, start.loads, end.loads, strict=True)
        members = zip(start.busy, end.busy, loads, strict=True)
        return any(
            after - before >= least and load <= IDLE_CORES for before, after, load in members
        )
