"""Resends coordinator state that a member may have missed.

- A failure is resent at every heartbeat.
- Plan, tensor table and fence are resent to a member that reconnects or asks. Heartbeat replies
  carry their versions, so a member can tell that it is behind.
- Workers get a plan only when all servers have it (I4).
- A member that knows a later epoch or another table than the coordinator fails the job: one of the
  two has lost state.
"""

from __future__ import annotations

from typing import Any

from gradsum.errors import ProtocolError
from gradsum.proto.control import Abort, Heartbeat, HeartbeatReply, Leave, Left, Refusal
from gradsum.proto.plans import AtFence, Consumed, FenceAck, FetchPlan, Go, PlanMessage
from gradsum.scheduler.coordinator.changes.registry import pages
from gradsum.scheduler.coordinator.job import RunningJob
from gradsum.scheduler.coordinator.job_phases import JobPhase, JobPhases
from gradsum.scheduler.coordinator.members.gather import failed
from gradsum.scheduler.coordinator.members.member import Member, MemberState
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox


class Resync:
    """Replies to heartbeats and brings members up to date with the coordinator's state."""

    def __init__(
        self, coordinator: str, members: Membership, outbox: Outbox, phases: JobPhases
    ) -> None:
        self._coordinator = coordinator
        self._members = members
        self._outbox = outbox
        self._phases = phases

    def remind(self, member: Member, tensors: int = 0) -> None:
        """Resend what a member that knows ``tensors`` entries of the table may have missed."""
        if self._phases.failure is not None and member.is_worker:
            self._outbox.peer(member.peer, self._phases.failure)
        else:
            self.fetch_plan(member, FetchPlan(tensors))

    def fetch_plan(self, member: Member, message: FetchPlan) -> None:
        """Send a member the plan, the requested tensor entries and the state of any plan change."""
        if member.state is MemberState.JOINING:
            return  # it is in no plan yet
        job, plan = self._phases.job, self._plan_for(member)
        if plan is not None:
            self._outbox.peer(member.peer, plan)
        if job is None:
            return
        for page in pages(job.registry.table, max(0, message.start)):
            self._outbox.peer(member.peer, page)
        if not member.is_worker or not self._phases.plan_acknowledged:
            return
        fences = job.plans.fences
        if fences.current is not None:
            self._outbox.peer(member.peer, fences.current)
        elif fences.abandoned is not None:
            self._outbox.peer(member.peer, Go(fences.abandoned.number, job.plans.current))

    def _plan_for(self, member: Member) -> PlanMessage | None:
        phases = self._phases
        plan = phases.job.plans.current if phases.job else None
        if member.is_worker:
            return plan if phases.plan_acknowledged else None
        if phases.rollout.is_withheld:
            return None
        plan = phases.rollout.pending or plan
        return phases.rollout.for_server(plan, member) if plan else None

    def answer(self, member: Member, message: Heartbeat, now: float) -> None:
        """Record a heartbeat and reply with the plan version, tensor count and fence number.

        The member uses them to detect updates that it has missed.
        """
        if message.token != member.token:
            self.refuse(member.peer)
            return
        member.beat(message)
        phases, job, patience = self._phases, self._phases.job, self._members.outage_limit
        if phases.failure is not None and member.is_worker:
            self._outbox.peer(member.peer, phases.failure)
        if job is None or member.state is MemberState.JOINING:
            if phases.phase is JobPhase.IDLE and message.epoch and not member.is_worker:
                self._outbox.peer(member.peer, phases.ended)  # the server missed the end of the job
            self._outbox.peer(member.peer, HeartbeatReply(0, 0, 0, (), patience))
            return
        error = _contradiction(member, message, job, phases.rollout.epoch)
        if error is not None:
            phases.fail(failed(0, error), now)
            return
        plans = job.plans
        if member.is_worker:
            job.receipts.remind(member)
            plans.fences.record_step(message.step)
            if phases.plan_acknowledged:
                plans.remind(member.rank, message.step)
        level = (plans.current.epoch, job.published, plans.fences.number)
        self._outbox.peer(member.peer, HeartbeatReply(*level, tuple(sorted(job.left)), patience))

    def dismiss(self, peer: bytes, gone: Member | None, message: Any) -> bool:
        """Tell a former member that it has left or was evicted. Return whether that settles it."""
        gone = gone or self._members.departed.get(peer)
        left = gone is not None and gone.state is not MemberState.LOST
        if gone is not None and not gone.is_worker and not left:
            self.refuse(peer)  # an evicted server may register again
        elif gone is not None and (left or isinstance(message, Leave | Abort)):
            self._outbox.peer(peer, Left(gone.rank))
        elif gone is not None and gone.eviction is not None:
            self._outbox.peer(peer, gone.eviction)
        elif gone is not None:
            self.refuse(peer)
        else:
            # A worker answers fences until it exits, and the end of its connection, by which it is
            # forgotten, is reported on another socket that can overtake these messages.
            return isinstance(message, FenceAck | AtFence | Consumed)
        return True

    def refuse(self, peer: bytes) -> None:
        """Tell an unrecognized process that it must register again."""
        self._outbox.peer(peer, refuse_unknown(self._coordinator))


def refuse_unknown(coordinator: str) -> Refusal:
    """Return the refusal of a process that is no member.

    Only a worker of this very coordinator shows the hint. Any other finds by the ID that its
    coordinator has been replaced, and servers register again.
    """
    text = f"coordinator {coordinator} does not know this process; it must register again"
    hint = (
        "its job has ended, or has lost it while it was suspended or unreachable; see the "
        "coordinator's log for the cause, and start the job again from its last checkpoint"
    )
    return Refusal(text, hint, coordinator)


def _contradiction(
    member: Member, message: Heartbeat, job: RunningJob, epoch: int
) -> ProtocolError | None:
    """Return an error if a member's plan version or tensor table contradicts the coordinator's."""
    if message.epoch > epoch:
        return ProtocolError(
            f"{member.name} is at plan version {message.epoch}, but this coordinator's "
            f"journal ends at {epoch}",
            peer=member.name,
            hint="the journal could not be written at that time, or it is an "
            "old copy: start the job again",
        )
    if member.is_worker and message.table > len(job.registry.table):
        return ProtocolError(
            f"{member.name} knows {message.table} tensors, but this coordinator's journal ends at "
            f"{len(job.registry.table)}",
            peer=member.name,
            hint="the journal could not be written at that time, or it is an "
            "old copy: start the job again",
        )
    if job.registry.table.digest_at(message.table) not in (None, message.digest):
        return ProtocolError(
            f"the tensor table of {member.name} differs from the coordinator's in its "
            f"first {message.table} entries",
            peer=member.name,
            hint="check that all processes run the same gradsum release, then restart the job",
        )
    return None
