"""Measures a job's progress, and adds it to the job's status. No I/O, no clock.

It looks at the members once a second, so it adds nothing to the cost of a heartbeat.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from statistics import fmean, median
from typing import Final, NamedTuple

from gradsum.proto.codec import pack
from gradsum.proto.limits import MAX_CONTROL
from gradsum.scheduler.coordinator.members.member import Member, MemberState
from gradsum.scheduler.coordinator.snapshots import DETAILED
from gradsum.scheduler.coordinator.status.job_status import JobStatus, Rates
from gradsum.scheduler.coordinator.status.rates import RateWindow, add_rates

SAMPLE_INTERVAL: Final = 1.0  # seconds
MAX_POINTS: Final = 300
MAX_STATUS: Final = MAX_CONTROL - (1 << 12)  # bytes; the daemon adds a few keys to a status
_KEY_BYTES: Final = len(pack("rates"))


class Point(NamedTuple):
    """One point of the step time chart.

    ``time`` is Unix time, ``usual`` and ``slowest`` are the median and maximum step time of the
    workers, and ``waiting`` is the fraction of time spent waiting for sums (None if unknown).
    """

    time: float
    step: int
    usual: float
    slowest: float
    waiting: float | None


class JobMeter:
    """The rates of a job's members, and its recent step times in ``points``, oldest first."""

    def __init__(self) -> None:
        self.points: deque[Point] = deque(maxlen=MAX_POINTS)
        self._windows: dict[int, RateWindow] = {}  # by incarnation
        self._members: list[Member] = []
        self._measured: tuple[Rates, dict[int, Rates]] | None = None  # until the next sample
        self._is_stalled = False
        self._step: int | None = None
        self._step_times: deque[float] = deque(maxlen=MAX_POINTS)
        self._moved = 0.0  # when ``_step`` last changed

    def add_sample(
        self, members: Iterable[Member], now: float, unix_time: float, *, is_stalled: bool = False
    ) -> None:
        """Record the counters of the members that are in the job.

        Workers count a step or a wait when it ends, so those of a stalled job say nothing.
        """
        self._is_stalled = is_stalled
        known = self._windows
        self._windows = {}
        self._members = [member for member in members if member.closed is None]
        self._measured = None
        for member in self._members:
            window = known.get(member.incarnation) or RateWindow()
            window.add(member.info, member.heard)
            self._windows[member.incarnation] = window
        workers = [member for member in self._members if _is_working(member)]
        steps = [worker.trained for worker in workers]
        times = [worker.step_time for worker in workers if worker.step_time]
        if times and not is_stalled:
            parts = (self._windows[worker.incarnation].waiting for worker in workers)
            known_parts = [part for part in parts if part is not None]
            waiting = fmean(known_parts) if known_parts else None
            self.points.append(Point(unix_time, max(steps), median(times), max(times), waiting))
        step = min(steps, default=None)
        if step != self._step:
            self._step = step
            self._moved = now
            if times:
                self._step_times.append(max(times))

    def extend(self, status: JobStatus, now: float, *, must_fit: bool = True) -> None:
        """Add the progress and the rates to a job's status, which must be otherwise complete.

        With ``must_fit``, only as many members get their rates as one message has room for.
        """
        total, rates = self._measure()
        status["rates"] = total
        status["stuck"] = 0.0 if self._step is None else round(now - self._moved, 3)
        status["step_times"] = list(self._step_times)
        entries = [*status["servers"], *status.get("relays", ()), *status["members"]]
        must_fit = must_fit and len(entries) > DETAILED
        room = MAX_STATUS - len(pack(status)) if must_fit else 0
        for entry in entries:
            found = rates.get(entry["incarnation"], {})
            if must_fit:
                room -= _KEY_BYTES + len(pack(found))
            if room < 0:
                return
            entry["rates"] = found

    def _measure(self) -> tuple[Rates, dict[int, Rates]]:
        """Return the rates of the job, and those of its members by incarnation."""
        if self._measured is None:
            rates = {number: window.measure() for number, window in self._windows.items()}
            for found in rates.values() if self._is_stalled else ():
                found.pop("waiting", None)
            workers = [rates[each.incarnation] for each in self._members if _is_working(each)]
            self._measured = add_rates(workers, list(rates.values())), rates
            for found in rates.values():
                found.pop("network", None)  # only the job's total is shown
        return self._measured


def _is_working(member: Member) -> bool:
    return member.is_worker and member.state is MemberState.ACTIVE
