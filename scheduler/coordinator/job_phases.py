"""The lifecycle of the coordinator's current job.

The phases are idle -> waiting (the first worker has registered) -> planning (all members are
connected, servers are acknowledging the plan) -> running -> failed or finished. The workers of a
failed job receive the error and have a few seconds to exit.

A job whose launcher has announced a restart takes the same course when it loses its workers, but it
is logged and counted as stopped.
"""

from __future__ import annotations

import enum
from typing import Final

from gradsum.errors import ConfigError, PeerLost
from gradsum.proto.control import Dump, Failed, JobEnd, Left, Restarting, Stopped
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.changes.rollout import Rollout, first_plan, fit_first_slices
from gradsum.scheduler.coordinator.changes.share_controller import START, ShareController
from gradsum.scheduler.coordinator.failover import FailoverRendezvous
from gradsum.scheduler.coordinator.job import RunningJob
from gradsum.scheduler.coordinator.members.durable_state import DurableState
from gradsum.scheduler.coordinator.members.events import JobOutcome, JobOver
from gradsum.scheduler.coordinator.members.gather import failed
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.machine_loss import MachineLoss
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member, MemberState
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.reachability import EXPIRED
from gradsum.scheduler.coordinator.members.rendezvous import Rendezvous
from gradsum.scheduler.coordinator.members.sites import (
    NAMES_HINT,
    find_name_conflict,
    list_site_members,
)
from gradsum.scheduler.coordinator.members.stop_notes import StopOrder
from gradsum.scheduler.coordinator.orderly_stop import OrderlyStop, has_unsaved_steps

INTERRUPTED: Final = "its last workers were interrupted or preempted"
RESTARTED: Final = "its launcher restarts the workers, since a machine has arrived"


class JobPhase(enum.Enum):
    """The lifecycle phase of the current job."""

    IDLE = "idle"
    WAITING = "waiting"
    PLANNING = "planning"
    RUNNING = "running"
    FAILED = "failed"


class JobPhases:
    """The current job and its phase.

    ``job`` is set from the first plan on, ``failure`` once the job has failed.
    """

    def __init__(
        self,
        config: Config,
        coordinator: str,
        members: Membership,
        outbox: Outbox,
        rendezvous: Rendezvous,
    ) -> None:
        self.phase = JobPhase.IDLE
        self.job: RunningJob | None = None
        self.failure: Failed | None = None
        self.stop: OrderlyStop | None = None
        self.ended = JobEnd("", False)  # the last job
        self.rollout = Rollout(members, outbox, config.resend)
        self.losses = MachineLoss(config, members)
        self.shares = ShareController(members, outbox, may_probe=lambda: config.probe_links)
        self._fence = 0  # highest fence number used, over all jobs
        self._end_by = 0.0  # deadline for the workers of a failed job to exit
        self._restarted: set[int] = set()  # incarnations of workers that their launchers will stop
        self._withheld: Failed | None = None  # from those workers, until ``_end_by``
        self._warned: dict[tuple[str, ...], float] = {}  # the times of ``log_trouble``
        self._config = config
        self._coordinator = coordinator
        self._members = members
        self._outbox = outbox
        self._rendezvous = rendezvous
        self.has_failover = isinstance(rendezvous, FailoverRendezvous)

    def resume(self, durable: DurableState, now: float) -> None:
        """Restore the job from a journal.

        Members have one lease period to reconnect with their tokens. The plan is resent to all
        servers, since some may have missed it.
        """
        plan, self._fence = durable.plan, durable.highest.fence
        self.ended = durable.ended or self.ended
        self._members.resume(durable.highest.incarnation, len(plan.servers) if plan else 0)
        closed = now + self._config.lease - self._config.reconnect
        for seat in durable.seats.values():
            self._members.restore(seat, closed, now, proven=plan is not None)
        self.rollout.resume(plan, durable.highest.epoch, now)
        if plan is not None:
            self._set_aside_late_workers(plan)
            self.job = RunningJob(
                self._config, plan, self._members, self._outbox, self._fence, self.shares
            )
            self.job.resume(durable)
            error = PeerLost("no server of the job is left", hint="start another one")
            self.job.plans.reassign_lost_servers(now, error)
            self._members.relays.resume(plan, self._members.workers)
            # a relay may have exited during the downtime
            self.job.plans.lost_relays.detect_losses(plan, now)
            self._members.sealed, self.phase = True, JobPhase.RUNNING
        elif self._members.workers:
            self._wait(now)
            self._rendezvous.is_resumed = True

    @property
    def name(self) -> str:
        """Name of the job, "" for none."""
        return self._members.job or ""

    @property
    def plan_acknowledged(self) -> bool:
        """Whether all servers have acknowledged the current plan (once more after a restart)."""
        return self.job is None or self.job.plans.current is not self.rollout.pending

    @property
    def all_workers_gone(self) -> bool:
        """Whether all workers of a running or failed job are gone."""
        ongoing = self.phase in (JobPhase.RUNNING, JobPhase.FAILED)
        return ongoing and not self._members.ranks(*PARTICIPATING)

    @property
    def is_restarting(self) -> bool:
        """Whether the launchers are stopping the workers of a healthy job, to start more."""
        workers = self._members.workers.values()
        return any(worker.incarnation in self._restarted for worker in workers)

    def expect_restart(self, peer: bytes, message: Restarting) -> None:
        """Treat the loss of the present workers as planned, unless the job has lost one before.

        A launcher cannot tell a new machine from one that returns after a failure.
        """
        workers = self._members.workers.values()
        is_whole = all(worker.present and worker.closed is None for worker in workers)
        if is_whole and self.phase is not JobPhase.FAILED and is_meant(self._members, message):
            self._restarted = {worker.incarnation for worker in workers}
        self._outbox.peer(peer, Stopped(message.req, self.name))

    def log_trouble(self, kind: str, member: Member, text: str, now: float) -> None:
        """Warn of a silent or lost member; with --failover, once for each machine and role."""
        key = kind, member.hello.role, member.hello.host, member.hello.launcher
        self._warned = {k: at for k, at in self._warned.items() if now - at < self._config.silence}
        if key in self._warned:
            self._outbox.log("info", text)
            return
        if self.has_failover:
            self._warned[key] = now
        self._outbox.log("warning", text)

    def discount_pause(self, seconds: float) -> None:
        """Extend the waits for other processes by a time in which they could not be heard."""
        self.rollout.discount_pause(seconds)
        if self.job is not None:
            self.job.plans.discount_pause(seconds)

    def overdue(self, now: float) -> bool:
        """Return whether the grace period for a failed job's workers to exit has expired."""
        if self.phase is not JobPhase.FAILED or now < self._end_by:
            return False
        return self.stop is None or not self.stop.awaits_save(now)

    def begin_stop(self, signal: str, now: float, fence: int | None = None) -> OrderlyStop:
        """Return the job's stop, which the first call begins. The arguments are StopOrder's."""
        if not signal:
            self._members.stopped = True
        if self.stop is None:
            if fence is None:
                fence = 0 if self.job is None else self.job.last_step_fence
            order = StopOrder(fence, signal)
            self.stop = OrderlyStop(self._config, self._members, self._outbox, order, now)
            if self.phase is JobPhase.RUNNING and has_unsaved_steps(self._members):
                self._outbox.log("info", f"job {self.name!r} saves, and then stops")
        return self.stop

    def advance_stop(self, now: float) -> None:
        """End a job that is being stopped, unless it has yet to save."""
        stop = self.stop
        if stop is None:
            return
        if self.phase is JobPhase.FAILED:
            stop.report_if_due(now, has_failed=True)
            return
        if self.all_workers_gone:
            return
        if self.job is None or stop.advance(self.job, now):
            self.fail(stop.build_failure(), now)
        stop.report_if_due(now, has_failed=self.failure is not None)

    def begin(self, now: float) -> None:
        """Start the rendezvous for a new job, warning if it restarts a failed job from scratch."""
        self._members.departed.clear()
        again = any(member.hello.restart for member in self._members.workers.values())
        is_from_scratch = again and not self.has_failover  # which resumes from a save
        if (
            is_from_scratch
            and self._members.places
            and self.ended == JobEnd(self.name, failed=True)
        ):
            text = f"job {self.name!r} restarts from the beginning of its script: none of its "
            self._outbox.log("warning", text + "workers was left to hand over its progress")
        self._wait(now)

    def _wait(self, now: float) -> None:
        self.phase = JobPhase.WAITING
        self._rendezvous.open(now)

    def resend_if_due(self, now: float) -> None:
        """Send an unacknowledged plan, the list of missing members or a withheld error if due."""
        self.rollout.resend_if_due(now)
        if self._withheld is not None and now >= self._end_by:
            self.failure, self._withheld = self._withheld, None
            self._end_by = now + self._config.end_grace
            self._outbox.workers(self.failure)
        if self.phase is JobPhase.WAITING and not self._members.complete:
            error = self._rendezvous.announce(now)
            if error is not None:
                self.fail(failed(0, error), now)

    def advance(self, now: float) -> None:
        """Move to the next phase or plan if the state allows it; called after every event."""
        self.advance_stop(now)
        if self.phase is JobPhase.WAITING and (workers := self._rendezvous.choose_starters(now)):
            if conflict := find_name_conflict(list_site_members(self._members)):
                self.fail(failed(0, ConfigError(conflict, hint=NAMES_HINT)), now)
                return
            if self.shares.measure(START, now):
                return
            self.phase = JobPhase.PLANNING
            for server in self._members.renumber_servers():
                self._rendezvous.welcome(server)
            plan = first_plan(
                self._config, self._coordinator, self._members, workers, self.shares.weigh
            )
            plan = fit_first_slices(plan, self._config, self.shares.report(plan))
            self.rollout.start(plan, now)
        job = self.job
        if job is None or self.phase is not JobPhase.RUNNING:
            return
        if self.rollout.is_withheld and not self.losses.is_unfinished(now):
            self.rollout.release(now)
        if self.plan_acknowledged or job.plans.awaiting_server:
            job.advance(now)
            if job.failure is not None:
                self.fail(job.failure, now)
            elif self.rollout.pending is None:
                self.propose(job, now)

    def propose(self, job: RunningJob, now: float) -> None:
        """Send the job's next plan to the servers, if there is one."""
        if job.plans.proposal is not None:
            self.rollout.start(job.plans.proposal, now, withhold=self.losses.is_unfinished(now))

    def acknowledge(self, member: Member, message: PlanAck) -> None:
        """Record a server's acknowledgment of a plan, and activate the plan if it was the last."""
        if not member.is_worker:
            self.activate_plan(self.rollout.ack(member.incarnation, message.epoch))

    def activate_plan(self, plan: PlanMessage | None) -> None:
        """Activate a plan that all servers have acknowledged. The first plan starts the job."""
        if plan is None:
            return
        self._outbox.log("info", f"job {plan.job!r}: plan version {plan.epoch} is active")
        if self.job is not None:
            self.job.plans.adopt(plan)
            return
        if missing := set(range(self._config.workers)) - dict(plan.members).keys():
            self._log_missing(missing)
        servers = self._members.count_servers()
        if self._config.min_servers and servers < self._config.servers:
            text = f"job {plan.job!r} starts with {servers} of {self._config.servers} "
            text += "servers (--min-servers); the others get their share when they come"
            self._outbox.log("warning", text)
        for worker in self._set_aside_late_workers(plan):
            self._rendezvous.welcome(worker)
        self.job = RunningJob(
            self._config, plan, self._members, self._outbox, self._fence, self.shares
        )
        self.phase = JobPhase.RUNNING
        self._members.sealed = True
        self._outbox.workers(plan)

    def _log_missing(self, ranks: set[int]) -> None:
        rendezvous = self._rendezvous
        text = f"job {self.name!r} starts without worker rank {format_ranges(ranks)}, which "
        if isinstance(rendezvous, FailoverRendezvous) and rendezvous.launchers.is_resuming:
            self._outbox.log("info", text + "was lost and can join later")
            return
        text += "did not come within start_timeout and can join later"
        if not self.has_failover:  # whose scripts are written for changing ranks
            text += "; size() is smaller until then, and data that is split by rank() has gaps"
            if 0 in ranks:
                text += "; until then, code for rank 0 does not run: use gradsum.is_leader()"
        self._outbox.log("warning", text)

    def _set_aside_late_workers(self, plan: PlanMessage) -> list[Member]:
        """Make the workers that the job's first plan omits join later, and return them."""
        ranks = () if plan.fence else self._members.training_ranks - dict(plan.members).keys()
        late = [self._members.workers[rank] for rank in sorted(ranks)]
        for worker in late:
            self._members.set_state(worker, MemberState.JOINING)
        return late

    def admit(self, member: Member, now: float) -> bool:
        """Add a newly registered process to the running job.

        Return False if no job is running or the process is already in its plan.
        """
        job = self.job
        if job is None:
            return False
        if member.state is MemberState.JOINING:
            job.registry.groups.admit(member.rank)
            return True
        plan = job.plans.proposal or job.plans.current  # a Hello may be repeated
        serving = (*plan.servers, *(relay for m in plan.machines for relay in m.relays))
        if member.is_worker or any(s.incarnation == member.incarnation for s in serving):
            return False
        if member.is_relay:
            job.plans.add_relay(member)
        else:
            job.plans.add_server(now)
        if job.plans.proposal is not plan:
            self.propose(job, now)
        return True

    def depart(self, member: Member, state: MemberState, now: float) -> None:
        """Remove a member, and return to the rendezvous if the job has not started yet."""
        self._members.depart(member, state)
        if self.phase is JobPhase.PLANNING:
            plan, self.phase = self.rollout.pending, JobPhase.WAITING
            self.rollout.drop()
            if plan is None or len(plan.members) == self._config.workers:  # else the time is up
                self._rendezvous.open(now)
        if self.phase is JobPhase.WAITING and not self._members.workers:
            self.phase = JobPhase.IDLE

    def fail(self, failure: Failed, now: float) -> None:
        """Fail the job: send the error to its workers and start their grace period to exit."""
        if self.stop is not None:
            failure = self.stop.record_failure(failure)
            self.stop.record_end(now)
        elif self.job is not None:  # workers recognize the message of a stop
            failure = failure._replace(message=self.job.hangs.explain(failure.message))
        self.phase = JobPhase.FAILED
        self.rollout.drop()
        self._members.ending = True
        self._end_by = now + self._config.end_grace
        if self.is_restarting and failure.kind == PeerLost.__name__:
            # Launchers stop their workers at different times, and the last ones must not raise.
            self._withheld = failure._replace(hint=f"the job has ended: {RESTARTED}")
        else:
            self.failure, self._withheld, self._restarted = failure, None, set()
            if self.has_failover and failure.kind == PeerLost.__name__:
                self._outbox.log("info", f"job {self.name!r} is interrupted: {failure.message}")
            else:
                self._outbox.log("error", f"job {self._members.job!r} failed: {failure.message}")
            self._outbox.workers(failure)
            dump = Dump(f"the job failed: {failure.message}"[:500])
            self._outbox.servers(dump)
            self._outbox.add(dump)
        for member in self._members.everyone():
            if member.is_worker and member.closed is not None:
                self._members.depart(member, MemberState.LOST)

    def finish(self, *, failed: bool) -> None:
        """End the job: servers drop its state, and the next job may begin."""
        failed = failed and not self.is_restarting
        name, outcome = self.name, self._describe_outcome(failed=failed)
        if self.stop is not None:
            self.stop.report_end(has_finished=not failed and not outcome.failure)
            self.stop = None
        for rank in self._members.ranks(MemberState.JOINING):
            if outcome.state != "done":
                text = f"the job ended unfinished before rank {rank} could join: "
                text += outcome.failure or "its workers were lost"
                hint = "start the job again from its last checkpoint"
                self._outbox.worker(rank, Failed(0, "PeerLost", text, "", "", hint))
            has_successor = self._members.workers[rank].hello.launcher in self._members.outlasted
            self._outbox.worker(rank, Left(rank, has_successor))  # it was never part of the job
        for worker in self._members.workers.values():
            if worker.eviction is not None and worker.closed is None:
                self._outbox.peer(worker.peer, worker.eviction)  # no heartbeat may be answered now
        self.ended = JobEnd(name, failed)
        self._outbox.servers(self.ended)
        self._fence = max(self._fence, self.job.plans.fences.last if self.job else 0)
        how = outcome.state + (f", {outcome.failure}" if outcome.failure and not failed else "")
        self._outbox.log("info", f"job {name!r} is over: {how}")
        owners = self._members.list_owners()
        self._members.reset(failed=failed, preempted=outcome.failure in (INTERRUPTED, EXPIRED))
        if self.job is not None and outcome.state != "done":
            outcome = outcome._replace(failure=self.job.hangs.explain(outcome.failure))
        self.rollout.drop()
        self.phase, self.job, self.failure = JobPhase.IDLE, None, None
        self.shares = ShareController(
            self._members, self._outbox, may_probe=lambda: self._config.probe_links
        )
        self._withheld, self._restarted = None, set()
        self._outbox.add(JobOver(failed, outcome, owners))

    def _describe_outcome(self, *, failed: bool) -> JobOutcome:
        state = "stopped" if self._members.stopped else "failed" if failed else "done"
        failure = self.failure.message if self.failure else ""
        last = self.job.plans.current.members if self.job and not failed else ()
        workers = filter(None, (self._members.workers.get(rank) for rank, _ in last))
        if self.is_restarting:
            state, failure = "stopped", RESTARTED
        elif any(worker.is_interrupted for worker in workers):
            state, failure = "stopped", INTERRUPTED
        elif last and self.job and self.job.plans.shortage.has_expired:  # the script has caught it
            state, failure = "stopped", EXPIRED
        steps = [worker.trained for worker in self._members.workers.values()]
        traffic = self._members.describe_network(), self._members.describe_shards()
        return JobOutcome(self.name, state, failure, len(steps), max(steps, default=0), *traffic)


def is_meant(members: Membership, message: Restarting) -> bool:
    """Return whether the sender of a notice has started one of a job's workers."""
    hellos, pids = (worker.hello for worker in members.workers.values()), set(message.pids)
    return any(hello.host == message.host and hello.pid in pids for hello in hellos)
