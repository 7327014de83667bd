"""Measures how a job's members have spent its recent steps, from heartbeats. No I/O, no clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from gradsum.scheduler.members.member import Member, MemberState
from gradsum.scheduler.monitoring.bottleneck import Bottleneck, Usage, classify

WINDOW: Final = 10.0  # seconds that are measured; longer where MIN_STEPS take longer
MIN_SECONDS: Final = 4.0
MIN_STEPS: Final = 3


class _Counters(NamedTuple):
    """A member's cumulative counters, as received at time ``heard``."""

    heard: float
    waited: float
    sent: float
    busy: float
    deferred: float


class _Sample(NamedTuple):
    time: float
    step: int
    counters: Mapping[int, _Counters]  # by incarnation


class BottleneckFinder:
    """Keeps the counters of a job's recent steps.

    ``last`` is the latest finding, which remains after the job has stopped making steps.
    """

    def __init__(self) -> None:
        self.last: Bottleneck | None = None
        self._samples: deque[_Sample] = deque()
        self._valid_until = 0.0

    def current(self, now: float) -> Bottleneck | None:
        """Return what limits the job, or None if it has made too few steps recently."""
        return self.last if now < self._valid_until else None

    def add_sample(self, everyone: Iterable[Member], now: float) -> None:
        """Record the counters of a job's members; call it about once per second."""
        members = [m for m in everyone if m.state is MemberState.ACTIVE and m.info]
        step = min((member.step for member in members if member.is_worker), default=0)
        samples = self._samples
        # Waiting is counted when it ends, so only whole steps are compared.
        if not step or (samples and step == samples[-1].step):
            return
        counters = {member.incarnation: _read(member) for member in members}
        if samples and (step < samples[-1].step or counters.keys() != samples[-1].counters.keys()):
            samples.clear()
            self._valid_until = 0.0
        samples.append(_Sample(now, step, counters))
        while (
            len(samples) > 2
            and now - samples[1].time >= WINDOW
            and step - samples[1].step >= MIN_STEPS
        ):
            samples.popleft()
        start = samples[0]
        seconds, steps = now - start.time, step - start.step
        if seconds < MIN_SECONDS or steps < MIN_STEPS:
            return
        self.last = classify(
            [_usage(m, start.counters[m.incarnation], counters[m.incarnation]) for m in members]
        )
        self._valid_until = now + max(WINDOW, MIN_STEPS * seconds / steps)


def _read(member: Member) -> _Counters:
    info = member.info
    sent = _amount(info.get("pushed", info.get("bytes_out")))
    busy, deferred = _amount(info.get("busy_seconds")), _amount(info.get("deferred"))
    return _Counters(member.heard, member.waited, sent, busy, deferred)


def _usage(member: Member, start: _Counters, end: _Counters) -> Usage:
    def fraction(seconds: float) -> float:
        span = end.heard - start.heard
        return min(max(seconds / span, 0.0), 1.0) if span > 0 else 0.0

    return Usage(
        member.name,
        member.is_worker,
        fraction(end.waited - start.waited),
        fraction((end.sent - start.sent) / member.uplink) if member.uplink else 0.0,
        fraction(end.busy - start.busy),
        fraction(end.deferred - start.deferred),
        member.uplink,
    )


def _amount(value: Any) -> float:
    """Return a counter from another process, or 0 if it is not a usable number."""
    return float(value) if isinstance(value, int | float) and 0 <= value < 1e30 else 0.0
