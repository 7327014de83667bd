"""Finds the state changes that are not yet in the journal, after every event.

- The code that changes the state does not deal with the journal. Every difference found here is
  written before any message of the same event is sent.
- Of the members, only those are compared that ``Membership`` lists as changed.
- Requests that clients retry until they are answered are not journaled: open gathers, window
  reports and fences in progress.
- Registrations are written by ``Registry.preview_registration``, because
  their order is the order of the keys.
"""

from __future__ import annotations

from typing import Any

from gradsum.errors import GradsumError
from gradsum.proto.control import JobEnd
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.job import RunningJob
from gradsum.scheduler.coordinator.job_phases import JobPhase, JobPhases
from gradsum.scheduler.coordinator.members.durable_state import (
    Answer,
    DurableState,
    Equal,
    Named,
    Receipt,
    Seat,
    Taught,
)
from gradsum.scheduler.coordinator.members.member import WORKER, Member, MemberState
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.plan.table import parse_spec


class JournalDiff:
    """Computes journal records by comparing the live state with the journaled state."""

    def __init__(self, durable: DurableState) -> None:
        self._durable = durable
        self._found: list[Any] = []

    def compare(self, phases: JobPhases, members: Membership | None, *, over: bool) -> list[Any]:
        """Return the records that bring the journal up to date, and apply them to ``durable``.

        Pass ``members=None`` if membership cannot have changed, and ``over=True`` if a job has just
        ended.
        """
        if phases.phase is JobPhase.FAILED:  # a restarted coordinator must not resume it
            self._diff_job_end(JobEnd(phases.name, True))
            return self._take()
        if over:
            self._diff_job_end(phases.ended)
        if members is not None:
            self._diff_members(members)
        job = phases.job
        self._diff_plan(phases.rollout.pending or (job.plans.current if job else None), job)
        if members is not None and job is not None:
            self._diff_results(job)
        return self._take()

    def _take(self) -> list[Any]:
        found, self._found = self._found, []
        return found

    def _emit(self, record: Any) -> None:
        self._durable.apply(record)
        self._found.append(record)

    def _diff_job_end(self, end: JobEnd) -> None:
        busy = any(seat.role == WORKER for seat in self._durable.seats.values())
        if busy or self._durable.plan is not None:
            self._emit(end)

    def _diff_members(self, members: Membership) -> None:
        """Emit journal records for members that were added, changed or removed."""
        for place, member in members.take_changes().items():
            kept = self._durable.seats.get(place)
            if member is None:
                if kept is not None:
                    self._emit(kept._replace(state=""))
            elif kept is None or (kept.incarnation, kept.state) != (
                member.incarnation,
                member.state.value,
            ):
                late = member.state is MemberState.JOINING
                if kept is not None and kept.incarnation == member.incarnation:
                    late |= kept.late
                self._emit(_seat(member, late=late))

    def _diff_plan(self, plan: PlanMessage | None, job: RunningJob | None) -> None:
        """Emit journal records for the plan and the plan change in progress, if they are new."""
        kept, fence = self._durable.plan, None if job is None else job.plans.fences.current
        if plan is not None and plan is not kept and plan != kept:  # a withheld one may change
            self._emit(plan)
        if fence is not None and fence != self._durable.fence:
            self._emit(fence)

    def _diff_results(self, job: RunningJob) -> None:
        """Emit journal records for results of collectives that ranks may still request."""
        for (tag, turn), values in job.gathers.answers.items():
            kept = self._durable.answers.get(tag)
            if kept is None or kept.turn < turn:
                self._emit(Answer(tag, turn, values))
        for rank in sorted(job.receipts.by_rank.keys() - self._durable.receipts.keys()):
            self._emit(Receipt(rank, job.receipts.by_rank[rank]))
        for group, turns in job.registry.groups.equal.items():
            if self._durable.equal.get(group) != turns:
                self._emit(Equal(group, turns))
        for group, taught in job.hook_reports.taught.items():
            if group not in self._durable.taught:
                self._emit(Taught(group, *taught))


def journal_error(named: Named, cause: str) -> GradsumError:
    """Return the error for registering new tensors while the journal cannot be written."""
    name = parse_spec(named.specs[0]).name
    more = f" and {len(named.specs) - 1} more" if len(named.specs) > 1 else ""
    return GradsumError(
        f"tensor {name!r}{more} cannot be registered: the coordinator's journal cannot be "
        f"written ({cause})",
        tensor=name,
        hint="free or repair the coordinator's disk, then retry; tensors that are "
        "registered already keep working",
    )


def _seat(member: Member, *, late: bool) -> Seat:
    return Seat(
        member.hello.role,
        member.rank,
        member.state.value,
        late,
        member.incarnation,
        member.token,
        member.hello,
        member.is_drained,
    )
