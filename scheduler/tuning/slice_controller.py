"""Chooses the slice size from the members' heartbeats. No I/O.

- The window keeps all senders at one pace, so the fastest measurement is the one that has waited
  least for late ranks. Slices grow at once, and shrink only when no recent measurement needs them.
- A rate that processors limit understates the link, and smaller slices would lower it further.
  Probes tell by how much.
- A change that has lowered the rate is undone, and waits ever longer for another try.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from gradsum.scheduler.plan.slicing import MAX_SLICES
from gradsum.scheduler.transfer.savings import read_ratio
from gradsum.scheduler.tuning.slice_meter import Measurement, SliceMeter
from gradsum.scheduler.tuning.slice_size import (
    BUSY,
    HYSTERESIS,
    LARGEST,
    LOADED,
    LOADED_FACTOR,
    START,
    compute_headroom,
    compute_site_slice_size,
    compute_slice_size,
    is_similar,
    round_slice_size,
)

if TYPE_CHECKING:
    from gradsum.scheduler.coordinator.members.member import Member

MEMORY: Final = 60.0  # seconds for which a measurement counts
BUSY_BYTES: Final = 32 << 20  # that each sender must push under load, or it is not theirs
SHORT_SECONDS: Final = 0.001  # slices that follow each other faster may saturate a thread
LOSS: Final = 0.9  # a change is undone if the best rate is below this part of the earlier mean
RETRY: Final = 300.0  # seconds until an undone change is tried again; doubles each time


def _is_loaded(member: Member) -> bool:
    """Return whether a member's machine is busy, or the cores to which it is confined."""
    pinned = member.info.get("pinned_load")
    return member.load >= BUSY or (isinstance(pinned, float) and pinned >= BUSY)


def _sum_by_machine(rates: Sequence[float], machines: Sequence[str]) -> float:
    """Return the highest rate of a machine, whose senders share its link."""
    totals: defaultdict[str, float] = defaultdict(float)
    for machine, rate in zip(machines, rates, strict=False):
        totals[machine] += rate
    return max(totals.values(), default=max(rates))


class _Undone(NamedTuple):
    """A change from ``better`` to ``worse`` bytes that has lowered the rate."""

    better: int
    worse: int
    until: float

    def bars(self, size: float, now: float) -> bool:
        """Return whether ``size`` repeats all or a part of this change too soon."""
        low, high = sorted((self.better, self.worse))
        return now < self.until and low <= round_slice_size(size) <= high


class SliceController:
    """Follows the members' measurements and proposes slice sizes.

    Attributes:
        rate: The bytes/s at which the senders of a machine push, as of the last proposal.
    """

    def __init__(self) -> None:
        self.rate = 0.0
        self._sizes: deque[tuple[float, float]] = deque()  # time and size, with falling sizes
        self._pushed = math.inf  # by each sender, when a machine became busy
        self._was_busy = False  # it stays set, since smaller slices would bring the load back
        self._thread_rate = math.inf  # the lowest rate at which a thread has been busy
        self._meter: SliceMeter | None = None
        self._latest: Measurement | None = None  # of the current size, or else of an earlier one
        self._undone: _Undone | None = None
        self._is_undoing = False  # until the next measurement, since rates lag behind a change
        self._retry = RETRY

    def propose_size(
        self,
        senders: Sequence[Member],
        servers: Sequence[Member],
        current: int,
        nbytes: int,
        now: float,
        machines: Sequence[str] = (),
        has_sites: bool = False,
        probed: float = 0.0,
        pushed: float | None = None,
    ) -> int | None:
        """Return a better slice size than ``current``, or None. The tensors have ``nbytes``.

        ``machines`` has the machine of each sender. By default, no two of them share one. With
        ``has_sites``, it has their sites. ``probed`` is the bytes/s of the slowest link, or 0.
        ``pushed`` is the bytes that one sender pushes in a step, by default all of them.
        """
        is_sustained = any(sender.uplink for sender in senders)
        rates = [sender.uplink if is_sustained else sender.send_rate for sender in senders]
        rate, self.rate = max(rates), _sum_by_machine(rates, machines)
        ratio = max(read_ratio(sender.info) for sender in senders)
        self._follow_load(senders, servers)
        if is_sustained:
            meter = self._choose_meter(current)
            if found := meter.add_sample(senders, servers, rate / ratio, self.rate / ratio, now):
                self._judge(found, now)
        headroom = compute_headroom(self.rate, probed)
        size = compute_slice_size(
            headroom * rate,
            len(senders),
            pushed or nbytes,
            servers=len(servers),
            link=headroom * self.rate,
            busy=self._was_busy,
            # Larger slices relieve the thread, so only a link that has slowed down ends this.
            busy_thread=self.rate / ratio * HYSTERESIS >= self._thread_rate,
            bursts=not is_sustained,
            ratio=ratio,
        )
        if has_sites:
            count, busy = len(set(machines)), self._was_busy
            between = compute_site_slice_size(self.rate, count, nbytes, busy=busy, ratio=ratio)
            size = max(size, between)
        if is_sustained:  # the rate of short bursts counts only until then
            size = self._remember_size(size, now)
            size = self._limit_size(size, current, size * ratio / rate, now)
        if size < current and any(member.load >= LOADED for member in (*senders, *servers)):
            size = min(LOADED_FACTOR * size, current)
        size = max(size, 2 * nbytes / MAX_SLICES)
        return None if is_similar(size, current) else round_slice_size(size)

    def _follow_load(self, senders: Sequence[Member], servers: Sequence[Member]) -> None:
        """Note whether the job's transfers keep all cores of a machine busy."""
        if not any(map(_is_loaded, (*senders, *servers))):
            self._pushed = math.inf
            return
        pushed = sum(sender.pushed_plain for sender in senders) // len(senders)
        self._pushed = min(self._pushed, pushed)
        self._was_busy |= pushed - self._pushed >= BUSY_BYTES

    def _choose_meter(self, current: int) -> SliceMeter:
        if self._meter is None or self._meter.size != current:
            self._meter = SliceMeter(current, skip_first=self._meter is not None)
        return self._meter

    def _judge(self, found: Measurement, now: float) -> None:
        """Take in a measurement, and bar the last change if it has lowered the rate."""
        before, self._latest = self._latest, found
        if found.busy_thread:
            self._thread_rate = min(self._thread_rate, found.mean)
        if self._is_undoing:  # which is not judged in turn
            self._is_undoing = False
        elif before is not None and before.size != found.size and found.peak < LOSS * before.mean:
            self._undone = _Undone(before.size, found.size, now + self._retry)
            self._is_undoing = True
            self._retry *= 2

    def _remember_size(self, size: float, now: float) -> float:
        """Record a size, and return the largest recent one."""
        sizes = self._sizes
        while sizes and sizes[-1][1] <= size:
            sizes.pop()
        sizes.append((now, size))
        while sizes[0][0] < now - MEMORY:
            sizes.popleft()
        return sizes[0][1]

    def _limit_size(self, size: float, current: int, seconds: float, now: float) -> float:
        """Return the nearest size that is not known or likely to lower the rate.

        A sender would push a slice of ``size`` bytes every ``seconds``.
        """
        if self._latest is None:
            if seconds < SHORT_SECONDS:  # wait until the threads have been measured
                size = max(size, min(current, START))
        elif self._latest.busy_thread or self._latest.size != current:  # or not judged yet
            size = max(size, min(current, LARGEST))
        if self._undone is not None and (self._is_undoing or self._undone.bars(size, now)):
            return self._undone.better
        return size
