"""Finds out where the ranks are that a job waits for, and says so. It decides nothing.

The log names a hang once, and once more when it ends. A rank may also evaluate or save at every
epoch, so a wait is logged only if it lasts twice as long as any that has ended.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Set
from typing import Final

from gradsum.proto.hang_reports import ASK_PLACE, BEFORE, SHORT_WAIT, WAITS_FOR, Notice
from gradsum.ranges import named
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import Member, RankWait
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.waits import Stall, find_stalls

LOG_AFTER: Final = 30.0
"""Seconds after which a wait is logged: six times ``stall_warning`` if that is less."""

_MEMORY: Final = 5.0  # seconds beyond a lease for which a failure may be the result of a hang

Meetings = Mapping[Hashable, tuple[str, Set[int]]]
"""The name of each open gather and fence, and the ranks that it lacks."""


class HangWatch:
    """Follows the waits of one job's workers."""

    def __init__(self, config: Config, members: Membership, outbox: Outbox) -> None:
        self._config = config
        self._members = members
        self._outbox = outbox
        self._arrived: dict[Hashable, dict[int, float]] = {}  # when ranks reached each meeting
        self._told: set[int] = set()  # the ranks that have a notice
        self._next_notice = -math.inf
        self._longest = 0.0  # of the waits that have ended
        self._current: Stall | None = None
        self._is_logged = False
        self._last = ""  # the latest wait with a known place, in the past tense
        self._last_age = math.inf
        self._now = 0.0

    def update(self, meetings: Meetings, now: float) -> None:
        """Ask awaited ranks for their places, tell the waiting ones, and log a long wait."""
        self._last_age += now - self._now
        self._now = now
        workers = {rank: self._members.workers[rank] for rank in self._members.training_ranks}
        for worker in self._members.workers.values():
            worker.coordinator_wait = None
            worker.is_silent = now - worker.heard > self._config.silence
            if worker.is_silent:
                worker.place = None
        self._record_meetings(meetings, workers, now)
        stalls = find_stalls(workers.values())
        stalls = [stall for stall in stalls if stall.missing and stall.still >= SHORT_WAIT]
        if now >= self._next_notice or (self._told and not stalls):
            self._next_notice = now + self._config.beat
            self._inform_ranks(stalls)
        # A job that is falling apart keeps what was known before.
        if all(worker.closed is None for worker in workers.values()):
            self._follow(max(stalls, key=lambda stall: stall.still, default=None))

    def explain(self, failure: str) -> str:
        """Add to the reason for the job's end where a rank has hung just before, if one has."""
        if not self._last or self._last_age > self._config.lease + _MEMORY:
            return failure
        if WAITS_FOR in failure or BEFORE in failure:
            return failure
        return f"{failure}{BEFORE}{self._last}" if failure else self._last

    def _record_meetings(self, meetings: Meetings, workers: dict[int, Member], now: float) -> None:
        before, self._arrived = self._arrived, {}
        for key, (what, absent) in meetings.items():
            known = before.get(key, {})
            self._arrived[key] = {rank: known.get(rank, now) for rank in workers.keys() - absent}
            missing = tuple(sorted(absent))
            for rank, since in self._arrived[key].items():
                if now - since >= SHORT_WAIT and workers[rank].coordinator_wait is None:
                    seconds = now - since
                    workers[rank].coordinator_wait = RankWait(seconds, seconds, what, missing)

    def _inform_ranks(self, stalls: list[Stall]) -> None:
        asked = {it.rank for stall in stalls for it, _ in stall.awaited if not it.is_silent}
        for rank in sorted(asked):
            self._outbox.worker(rank, ASK_PLACE)
        before, self._told = self._told, set()
        for stall in stalls:
            if stall.has_place or any(worker.is_silent for worker, _ in stall.awaited):
                notice = Notice(int(stall.still), stall.describe_awaited()).encode()
                self._told.update(stall.ranks)
                for rank in stall.ranks:
                    self._outbox.worker(rank, notice)
        for rank in sorted((before - self._told) & self._members.workers.keys()):
            self._outbox.worker(rank, Notice(0, "").encode())

    def _follow(self, stall: Stall | None) -> None:
        ended, self._current = self._current, stall
        # The waiting ranks report at different times, so the longest wait may shrink a little.
        if ended is not None and (stall is None or stall.still < ended.still / 2):
            self._end(ended)
        if stall is None:
            return
        if stall.has_place:
            self._last, self._last_age = stall.describe(is_past=True), 0.0
        elif any(worker.is_silent for worker, _ in stall.awaited):
            self._last = ""  # it may have moved on since
        if not self._is_logged and stall.still >= self._find_patience():
            self._is_logged = True
            text = f"the job stands still in {stall.longest.what}: {stall.describe()}"
            self._outbox.log("warning", text)

    def _end(self, stall: Stall) -> None:
        self._longest = max(self._longest, stall.still)
        if self._is_logged:
            self._is_logged = False
            ranks = named("rank", stall.missing)
            self._outbox.log("warning", f"the wait for {ranks} has ended after {stall.still:.0f} s")

    def _find_patience(self) -> float:
        warning = self._config.stall_warning
        usual = min(2 * self._longest, self._config.stall_timeout / 2)
        return max(warning, min(6 * warning, LOG_AFTER), usual)
