"""Tells launchers that wait for a leader how each other's commands end (E14). No I/O.

Launchers repeat their reports, so nothing is journaled, and a silent one counts as lost. An outcome
is kept for each launcher that it concerns, and not for the job's name. So the next run of the same
command, whose launchers are new, never finds one.

If the leader has no launcher that reports, the reply has a report of stage GONE as its outcome.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from gradsum.proto.control import OUTCOMES, Ending, EndingReply, EndingReport, Hello
from gradsum.proto.key_ids import may_join
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member, MemberState

MAX_LAUNCHERS: Final = 4096
LIFETIME: Final = 3600.0  # seconds for which a silent launcher may return for its outcome
_MOST_NAMED: Final = 8


@dataclass(slots=True)
class _Entry:
    report: EndingReport
    since: float
    heard: float
    key: str  # the ID of its key, or "" if its job admits any
    outcome: EndingReport | None = None
    is_told: bool = False
    back: float = -math.inf  # when it was heard again after a silence
    leader: Hello | None = None  # of its job, when that last ran

    @property
    def takes_part(self) -> bool:
        """Whether the launcher belongs to the run, and not possibly to the next one."""
        return self.report.has_joined or self.report.stage == Ending.WAITING


class Endings:
    """The last report of each launcher, of any job."""

    def __init__(self, lease: float) -> None:
        self._lease = lease
        self._entries: dict[str, _Entry] = {}  # the one that was heard last comes last

    def answer(
        self, report: EndingReport, now: float, key: str = "", leader: Hello | None = None
    ) -> EndingReply:
        """Record a launcher's report, and return what the others of its job have reported.

        Launchers with the ``key`` of another user are not among those, whatever job they name.
        ``leader`` is the worker that leads the job, if that is running.
        """
        entry = self._entries.pop(report.launcher, None)
        if entry is not None and not entry.key:  # its job, which may have ended, admits any key
            key = ""
        is_news = entry is None or entry.report.stage != report.stage
        if entry is None or report.has_joined > entry.report.has_joined:
            # An outcome from before its workers' first job is that of an earlier run.
            entry = _Entry(report, now if entry is None else entry.since, now, key)
        if now - entry.heard > self._lease / 2:
            # If this coordinator was cut off, the others need time to return too.
            entry.back = now
        entry.report = report
        entry.heard = now
        entry.key = key
        if leader is not None and report.stage == Ending.WORKING:
            entry.leader = leader
        self._forget_oldest(now)
        others = [each for each in self._entries.values() if _is_same_job(each.report, report)]
        others = [each for each in others if not key or may_join(each.key, key)]
        self._entries[report.launcher] = entry

        if report.stage in OUTCOMES:
            for each in entry, *others:
                if each.outcome is None and (is_news or each.takes_part):
                    each.outcome = report
        elif entry.outcome is None:  # the announcer may have exited before this one's first report
            announced = (each.report for each in others if each.report.stage in OUTCOMES)
            entry.outcome = next((each for each in announced if _share_plan(each, report)), None)
        entry.is_told = entry.outcome is not None

        alive = [each for each in others if now - each.heard <= self._lease]
        present = [each for each in alive if each.report.stage != Ending.GONE]
        undecided = [each.report for each in present if each.outcome is None]
        working = [each.host for each in undecided if each.stage == Ending.WORKING]
        codes = [each.report.code for each in alive if each.outcome is None]
        first_report = min(each.since for each in (entry, *others))
        return EndingReply(
            report.stage,
            now - max(first_report, entry.back),
            tuple(sorted(working)[:_MOST_NAMED]),
            any(each.has_checkpoint for each in (report, *undecided)),
            max([report.code, *codes]),
            sum(each.takes_part and not each.is_told for each in present),
            entry.outcome or self._describe_unwatched_leader(entry),
        )

    def _describe_unwatched_leader(self, entry: _Entry) -> EndingReport | None:
        leader = entry.leader
        if leader is None or leader.launcher in self._entries:
            return None
        if entry.report.stage != Ending.WAITING:
            return None
        return EndingReport("", leader.host, entry.report.job, "", Ending.GONE.value)

    def has_followers(self, now: float, silence: float | None = None) -> bool:
        """Return whether a launcher that is alive has yet to learn how its job has ended.

        It counts as alive for ``silence`` seconds after a report, by default for a lease.
        """
        return bool(self._list_followers(now, self._lease if silence is None else silence))

    def owes_outcome(self, now: float, silence: float) -> bool:
        """Return whether such a launcher would learn that from the reply to its next report."""
        return any(each.outcome is not None for each in self._list_followers(now, silence))

    def _list_followers(self, now: float, silence: float) -> list[_Entry]:
        alive = (each for each in self._entries.values() if now - each.heard <= silence)
        present = (each for each in alive if each.report.stage != Ending.GONE)
        return [each for each in present if each.takes_part and not each.is_told]

    def _forget_oldest(self, now: float) -> None:
        while self._entries:
            launcher, entry = next(iter(self._entries.items()))
            if len(self._entries) < MAX_LAUNCHERS and now - entry.heard <= LIFETIME:
                return
            del self._entries[launcher]


def find_leader(report: EndingReport, workers: Iterable[Member]) -> Hello | None:
    """Return the lowest of a job's workers that trains or has finished, if that job is the one of
    the report, and not a later one of the same name."""
    workers = list(workers)
    if not any(worker.hello.launcher == report.launcher for worker in workers):
        return None
    leader = min(filter(_may_lead, workers), key=lambda worker: worker.rank, default=None)
    return None if leader is None else leader.hello


def _may_lead(worker: Member) -> bool:
    has_finished = worker.state is MemberState.LEFT and not worker.is_drained
    return has_finished or worker.state in PARTICIPATING


def _is_same_job(one: EndingReport, other: EndingReport) -> bool:
    """Return whether two launchers may have one job.

    Not every launcher knows the ID of its run, and the next job of the same name may start while
    the last leader still saves. Its workers then have higher incarnations than all earlier ones.
    """
    if one.job != other.job or (one.run and other.run and one.run != other.run):
        return False
    if not one.coordinator or one.coordinator != other.coordinator:
        return True
    return _share_plan(one, other)


def _share_plan(one: EndingReport, other: EndingReport) -> bool:
    """Return whether the workers of two launchers are known to have been in one job."""
    if not one.coordinator or one.coordinator != other.coordinator:
        return False
    return one.members[0] <= other.members[1] and other.members[0] <= one.members[1]
