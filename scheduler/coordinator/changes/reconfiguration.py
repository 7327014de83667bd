"""Reconfiguration: the current plan of a running job, and the plan that will replace it.

- Servers get a plan before it is active. Until then it is in ``proposal``.
- At a planned epoch (E1) workers and servers join and leave, and all slices may move.
- If steps stand still, slice size and shares change at an immediate fence (E10).
- Relays begin to stand by, or return, at either kind of fence (L6).
- A forced epoch (E2), after the loss of a member, abandons the open fence; its Go releases the
  ranks that wait there.
- A job that loses its last server waits for a new one until a timeout.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from gradsum.errors import PeerLost, UsageError
from gradsum.proto.control import Enter, Firings, Left
from gradsum.proto.plans import (
    IMMEDIATE,
    AtFence,
    Consumed,
    Fence,
    FenceAck,
    Go,
    PlanMessage,
    Replan,
)
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.changes.auto_replan import AutoReplan
from gradsum.scheduler.coordinator.changes.fence import Change, Fences
from gradsum.scheduler.coordinator.changes.hook_reports import HookReports, worth_packing
from gradsum.scheduler.coordinator.changes.lost_relays import LostRelays
from gradsum.scheduler.coordinator.changes.next_plan import (
    check_replan,
    frozen_reason,
    list_participants,
    new_servers,
    orphaned,
    rebalance_servers,
    serving,
    successors,
    without_rank,
    without_servers,
)
from gradsum.scheduler.coordinator.changes.route_choice import RouteChoice
from gradsum.scheduler.coordinator.changes.share_controller import ShareController
from gradsum.scheduler.coordinator.changes.stopped_steps import StoppedSteps
from gradsum.scheduler.coordinator.members.gather import failed
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.machine_loss import DrainSeries
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member, MemberState
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.minimum import Shortage
from gradsum.scheduler.coordinator.members.nodes import (
    check_joining_node,
    find_incomplete_nodes,
    is_node_ready,
    list_node,
)
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.relays import relay_info
from gradsum.scheduler.coordinator.members.reopening import Reopening
from gradsum.scheduler.links.link_report import LinkReport
from gradsum.scheduler.plan.levels import pass_on_stripes, replace_relay
from gradsum.scheduler.plan.table import Table

ANSWER_TIMEOUT: Final = 2.0
"""Seconds that ranks wait at an immediate fence for one whose I/O thread is blocked."""

FIRST_RETRY: Final = 0.5
"""Seconds until an abandoned immediate fence is tried again. It doubles, up to ``fence_limit``."""

ROUTE_RETRY: Final = 0.1
"""The same while a rank waits for another route. It does not grow."""

ARRIVAL_GAP: Final = 1.0
"""Seconds within which a new server follows another, if both belong to one series of arrivals."""

SERVER_ATTEMPTS: Final = 3
"""Fences that ranks may miss before a change of servers is given up. Each may stall the job."""


class Reconfiguration:
    """Manages a running job's active plan and the transition to the next one."""

    def __init__(
        self,
        config: Config,
        plan: PlanMessage,
        members: Membership,
        outbox: Outbox,
        table: Table,
        hook_reports: HookReports,
        last_fence: int,
        shares: ShareController,
    ) -> None:
        self.current = plan
        self.proposal: PlanMessage | None = None
        self.fences = Fences(last_fence)
        self.auto_replan = AutoReplan(
            config, plan, members, self.fences, table, outbox, self.report_links
        )
        self.reopening: Reopening | None = None  # requested by all ranks after join()
        self._abandoned = 0  # number of the fence that a forced epoch has abandoned
        self._needs_rebalance = False  # members were lost since the last rebalancing
        self._retry_at = (
            0.0  # when a new fence may be requested after one that a rank did not reach
        )
        self._missed_fences = 0  # since the last completed one
        self._arrivals_end = 0.0  # the servers after the first of a series share a fence then
        self._drains = DrainSeries(config, members)
        self._stopped_steps = StoppedSteps()
        self._immediate_at = 0.0  # when the next immediate fence may open
        self._immediate_delay = FIRST_RETRY
        self._route_at = 0.0  # the same, while a rank waits for another route
        self._server_outage: tuple[float, PeerLost] | None = (
            None  # since when no server is left, and why
        )
        self._shares = shares
        self.lost_relays = LostRelays(config.replacement, members)
        self.route = RouteChoice(config.replacement, members, outbox, table)
        self.shortage = Shortage(config, members, outbox)
        self._config = config
        self._members = members
        self._outbox = outbox
        self._table = table
        self._hook_reports = hook_reports

    def resume(self, fence: Fence | None) -> None:
        """Restore state after a coordinator restart, abandoning any fence that was open."""
        if fence is not None and fence.number > self.current.fence:
            self.fences.abandoned, self._abandoned = fence, fence.number
        self._needs_rebalance = self._config.elastic  # members may have been lost meanwhile
        self.route.resume(self.current)
        if not self.current.packing:
            self.pack()

    @property
    def awaiting_server(self) -> bool:
        """Whether no server is left and the job waits for a new one."""
        return self._server_outage is not None

    @property
    def outage_limit(self) -> float:
        """The seconds for which the job waits without a server. One that is ending needs none."""
        if self._members.left and not self._config.elastic and not self._table.running:
            return max(self._config.stall_timeout, self._config.replacement)
        return self._config.replacement

    def report_links(self) -> LinkReport:
        """Return the machines' measured rates, and their shares in the current plan."""
        return self._shares.report(self.current)

    def can_wait(self) -> bool:
        """Return whether the remaining workers may wait below the minimum for new ones (E12)."""
        may_wait = self._config.elastic and self._config.min_workers_wait
        if not may_wait or self.shortage.has_expired:
            return False
        workers = [self._members.workers[rank] for rank in self._members.training_ranks]
        return bool(workers) and admission_error(self._table, workers) is None

    def discount_pause(self, seconds: float) -> None:
        """Wait longer for replacements, since the coordinator could not hear them for this long."""
        self.lost_relays.discount_pause(seconds)
        self.shortage.discount_pause(seconds)
        if self._server_outage is not None:
            since, error = self._server_outage
            self._server_outage = (since + seconds, error)

    def overdue(self, now: float) -> PeerLost | None:
        """Return the fatal error if workers or the last server were not replaced in time."""
        if self._server_outage is None or now - self._server_outage[0] < self.outage_limit:
            return self.shortage.error
        return self._server_outage[1]

    def advance(self, now: float) -> set[int]:
        """Open, complete or abandon a fence as needed.

        Return the ranks that leave the job.
        """
        if self.proposal or self._server_outage:
            return set()
        self.shortage.update(self.current, now)
        self.route.answer(self.current, now)
        if self.reopening is not None:
            return self._reopen(self.reopening)
        if self._table.running and self.fences.pending:
            self._keep_slices()
        if self.fences.immediate and (cause := self._find_immediate_failure(now)):
            self._defer_change(cause, now)
        training_ranks = self._members.training_ranks
        consume = self.fences.compute_target(training_ranks, self._table, self.current.versions)
        if consume is not None:
            self._announce(consume)
        if self.fences.complete(training_ranks):
            is_held = not self.fences.immediate and self.shortage.hold(now)
            return set() if is_held or self._is_measuring(now) else self._propose()
        if self.fences.overdue(now, self._config.fence_limit):
            awaited = format_ranges(self.fences.awaited(training_ranks))
            self.abandon(f"rank {awaited} did not reach it in {self._config.fence_limit:g} s")
            self._missed_fences += 1
            self._retry_at = self._immediate_at = now + self._config.fence_limit
        elif training_ranks and not frozen_reason(self._table):
            workers = [self._members.workers[rank] for rank in sorted(training_ranks)]
            stopped = self._stopped_steps.detect(workers, self._table.nbytes, now)
            # The rounding of a float16 sum that overflows depends on its slice.
            is_allowed = now >= self._immediate_at and not self.current.deterministic
            is_awaited = self._request_route(now) and now >= self._route_at
            is_wanted = is_awaited or (stopped and is_allowed)
            self.fences.stepless = is_wanted and self._keeps_ranks()
            if not stopped and all(worker.step for worker in workers):
                self.fences.queue_deferred()
            self.auto_replan.advance(self.current, workers, now)
            self._request_shares(workers, now)
            if not self.fences.pending and self._is_due(workers, now):
                self._request_rebalance()
            epoch = self.current.epoch
            fence = self.fences.open_immediate(epoch, self.route.is_required)
            fence = fence or self.fences.open(epoch)
            if fence is not None:
                self._announce(fence)
        return set()

    def _is_measuring(self, now: float) -> bool:
        """Return whether the ranks stay at the completed fence while links are probed (F8)."""
        if self._is_anyone_leaving():
            return False
        return self._shares.measure(self.fences.number, now, self._config.stall_timeout)

    def _is_anyone_leaving(self) -> bool:
        """Return whether a member may have only seconds left, so that nothing must hold it up."""
        reports = (member.report for member in self._members.everyone())
        return any(report.leaves or report.signaled or report.drains for report in reports)

    def _request_shares(self, workers: list[Member], now: float) -> None:
        """Queue a fence if links are to be measured, or shares to change."""
        self._shares.observe(self.current, workers, self._table.nbytes, now)
        is_reachable = self.fences.stepless or all(worker.step for worker in workers)
        is_ending = len(workers) < len(self.current.members)
        has_failed = now < self._retry_at or self._missed_fences >= SERVER_ATTEMPTS
        is_wanted = self._shares.is_due and is_reachable and not (is_ending or has_failed)
        self.fences.keep_requested(Change(shares=True), is_wanted and not self._is_anyone_leaving())

    def _request_route(self, now: float) -> bool:
        """Queue a change of route if one is due, and return whether a rank waits for it."""
        is_due, is_awaited = self.route.is_due(self.current), self.route.is_awaited
        is_ending = bool(self._members.left) and not self._config.elastic
        has_failed = now < self._retry_at or self._missed_fences >= SERVER_ATTEMPTS
        is_wanted = is_due and (is_awaited or not (is_ending or has_failed))
        self.fences.keep_requested(Change(route=True), is_wanted)
        return is_due and is_awaited

    def _keeps_ranks(self) -> bool:
        """Return whether all ranks of the plan are training, and the next plan keeps their relays.

        Training threads depend on both, and do not pause at an immediate fence. They cannot tell
        whether relays stand by, and a rank that needs them back cannot wait for a step (L6).
        """
        is_due = self.route.is_due(self.current)
        if is_due and self.route.is_required:
            return True
        if self._members.training_ranks != {rank for rank, _ in self.current.members}:
            return False
        if is_due:
            return True
        before = {(m.number, rank) for m in self.current.machines for rank in m.ranks}
        planned = self.route.choose(self.current).machines
        after = {(m.number, rank) for m in planned for rank in m.ranks}
        return after == {each for each in before if each[1] in self._members.training_ranks}

    def _find_immediate_failure(self, now: float) -> str:
        """Return why the open immediate fence must be abandoned, or "" if it can go on."""
        if self.fences.refused:
            return "a rank cannot pause now"
        if not self._keeps_ranks():
            return "ranks or relays have changed"
        if not self.fences.reached and self.fences.overdue(now, ANSWER_TIMEOUT):
            awaited = format_ranges(self.fences.awaited(self._members.training_ranks))
            return f"rank {awaited} did not answer in {ANSWER_TIMEOUT:g} s"
        return ""

    def _defer_change(self, cause: str, now: float) -> None:
        """Release the ranks from the open immediate fence, and try its change again later."""
        if number := self.fences.defer():
            self._outbox.log("debug", f"fence {number} abandoned: {cause}")
            self._outbox.workers(Go(number, self.current))
            self._immediate_at, self._route_at = now + self._immediate_delay, now + ROUTE_RETRY
            self._immediate_delay = min(2 * self._immediate_delay, self._config.fence_limit)

    def _reopen(self, start: Reopening) -> set[int]:
        """Propose the plan in which all ranks contribute again (E7).

        They wait in ``join()`` with no round open, as they would at a fence.
        """
        self.reopening = None
        if self.fences.current is not None:
            self.abandon("all ranks have called join()", "info")
        ranks = tuple(sorted(self._members.ranks(MemberState.EXHAUSTED)))
        for rank in ranks:
            self._members.set_state(self._members.workers[rank], MemberState.ACTIVE)
        before = dict(self.current.versions)
        versions = {
            key: max(start.versions.get(key, 0), before.get(key, spec.first - 1))
            for key, spec in enumerate(self._table.since(0))
        }
        self.fences.open_reached(self.current.epoch, start.step, versions)
        return self._propose(ranks)

    def _is_due(self, workers: list[Member], now: float) -> bool:
        """Return whether a fence is needed to release a worker or a
        server, or to rebalance after a loss.
        """
        if self.shortage.is_open or any(worker.report.leaves for worker in workers):
            return True
        if now >= self._retry_at and (self._can_release_server(now) or self._has_stale_shares(now)):
            return True
        loops = all(worker.report.loops for worker in workers)
        return self._needs_rebalance and loops and now >= self._retry_at

    def _has_stale_shares(self, now: float) -> bool:
        """Return whether servers have come or gone, and another fence is worth trying."""
        plan, members = self.current, self._members
        if self._missed_fences >= SERVER_ATTEMPTS or (members.left and not self._config.elastic):
            return False
        if now < self._arrivals_end:
            return bool(plan.lost)
        return bool(plan.lost) or any(i >= len(plan.servers) for i in members.staying_servers)

    def _can_release_server(self, now: float) -> bool:
        """Return whether a server of the plan is draining and a fence can relieve it."""
        plan, members = self.current, self._members
        if not any(server.is_draining for server in members.servers.values()):
            return False
        if members.left and not self._config.elastic:  # the job is ending
            return False
        if self._drains.is_unfinished(now):
            return False
        return bool(serving(plan, members) - members.staying_servers) and not self.drain_obstacle()

    def drain_obstacle(self) -> str:
        """Return why no server can hand over its slices at a fence, or "" if one can."""
        if not successors(self.proposal or self.current, self._members):
            return "no other server can take its slices"
        return frozen_reason(self._table)

    def needs(self, server: Member) -> bool:
        """Return whether the active plan or the proposed one gives slices to ``server``."""
        plans = filter(None, (self.current, self.proposal))
        return any(server.rank in serving(plan, self._members) for plan in plans)

    def _request_rebalance(self) -> None:
        """Request a fence at which to rebalance, repack, and let workers join or leave."""
        if not frozen_reason(self._table):
            self.fences.request(Change())

    def _keep_slices(self) -> None:
        """Cancel the pending plan change and reject the workers that are waiting to join.

        This is needed when servers hold state across steps (running values), which cannot be
        resliced.
        """
        self.abandon(frozen_reason(self._table), "info")
        for member in self._members.workers.values():
            if member.ready:
                self.enter(member, Enter(member.rank))

    def pack(self) -> None:
        """Request a plan change if any small tensors can be packed into a shared buffer."""
        if self._packing(self.current.pack_bytes):
            self._request_rebalance()

    def adopt(self, plan: PlanMessage) -> None:
        """Make an acknowledged plan the current one and tell the workers to continue with it."""
        forced, again = plan.fence == self.current.fence, plan.epoch == self.current.epoch
        self.route.on_plan_adopted(self.current, plan)
        self.current = plan
        self.proposal = None
        if not forced:
            immediate = plan.step == IMMEDIATE
            self._needs_rebalance &= immediate  # only a fence at a step redistributes samples
            self._immediate_delay = FIRST_RETRY
            step = self.fences.top if immediate else plan.step
            self.auto_replan.on_plan_adopted(plan._replace(step=step))
            self.fences.close()
            self._missed_fences = 0
        self._outbox.workers(Go(max(plan.fence, self._abandoned), plan))
        self._abandoned = 0
        for rank in () if forced else plan.joined:
            for group, (counts, _) in self._hook_reports.taught.items():
                self._outbox.worker(rank, Firings(group, counts))
        if forced and not again:
            self._request_rebalance()  # rebalance shares and samples over the remaining members

    def evict(self, rank: int) -> None:
        """Propose a plan without ``rank`` immediately, without waiting for a fence (E2)."""
        self._begin_forced_epoch()
        self.proposal = without_rank(self.proposal or self.current, rank)

    def reassign_lost_servers(self, now: float, error: PeerLost) -> bool:
        """Propose a plan that reassigns the slices of lost servers (E2, E4).

        Return False if no server is left. The job then fails with ``error`` unless a new one
        arrives in time.
        """
        plan, servers = self.proposal or self.current, self._members.servers
        gone = orphaned(plan, servers.keys())
        if not gone:
            return True
        self._begin_forced_epoch()
        left = any(info.incarnation and info.number in servers for info in plan.servers)
        replacements = [] if left else new_servers(plan, self._members)
        if not left and not replacements:
            self._server_outage = (now, error)
            return False
        self._server_outage = None
        self.proposal = without_servers(plan, gone, len(self._table), replacements)
        return True

    def add_server(self, now: float) -> None:
        """Put a new server to use: immediately if no other is left, else at the next fence."""
        if self._server_outage is not None:
            self.reassign_lost_servers(now, self._server_outage[1])
        elif now >= self._arrivals_end:
            self._request_rebalance()
        self._arrivals_end = now + ARRIVAL_GAP * self._config.slowdown

    def add_relay(self, relay: Member) -> None:
        """Put a new relay to use: immediately if it replaces one, else at the next fence (L4)."""
        self.lost_relays.replaced(relay.rank)
        plan = self.proposal or self.current
        if all(m.number != relay.rank or m.heir is not None for m in plan.machines):
            if all(worker.machine != relay.machine for worker in list_participants(self._members)):
                return  # the fence that admits its workers includes it
            if not plan.direct or self.route.choose(plan).machines:  # else it stands by
                self._request_rebalance()
            return
        self._begin_forced_epoch()
        self.proposal = replace_relay(plan, relay.rank, relay_info(relay), len(self._table))

    def reassign_lost_shards(self, now: float) -> bool:
        """Propose a plan in which the lost shards of sites have heirs, if any needs one (L8)."""
        plan = before = self.proposal or self.current
        while (found := self.lost_relays.take_inheritance(plan, now)) is not None:
            lost, heir = found
            text = f"relay {heir.number} takes over the stripes of relay {lost.number}"
            self._outbox.log("info", text)
            self._begin_forced_epoch()
            self.proposal = plan = pass_on_stripes(plan, lost.number, heir.shard, len(self._table))
        return plan is not before

    def _begin_forced_epoch(self) -> None:
        """Prepare an immediate plan change by canceling any uncommitted one in progress."""
        self._needs_rebalance = True
        self._abandoned = max(self._abandoned, self.fences.abort())
        if self._abandoned:
            self.auto_replan.on_fence_abandoned()

    def remind(self, rank: int, step: int) -> None:
        """Resend the fence announcement or cancellation that a rank at ``step`` may have missed."""
        fence, over = self.fences.fence_to_resend(rank, step), self.fences.abandoned
        if fence is not None and rank in self._members.training_ranks:
            self._outbox.worker(rank, fence)
        elif over is not None and (step == over.step or self._members.workers[rank].report.paused):
            self._outbox.worker(rank, Go(over.number, self.current))

    def replan(self, message: Replan) -> UsageError | None:
        """Request another slice size or packing at the next fence; returns the error if invalid."""
        error = check_replan(message, self._table, self.fences.waiting)
        if error is None:
            self.fences.request(Change(message.slice_bytes or None, message.pack_bytes or None))
        return error

    def fence_ack(self, member: Member, message: FenceAck) -> None:
        fence = self.fences.ack(member.rank, message)
        if fence is not None:
            self._announce(fence)

    def at_fence(self, member: Member, message: AtFence) -> None:
        missed = self.fences.arrive(member.rank, message)
        if missed is not None:
            self._outbox.worker(member.rank, missed)

    def consumed(self, member: Member, message: Consumed) -> None:
        self.fences.consumed(member.rank, message)

    def enter(self, member: Member, message: Enter) -> None:
        """Schedule a joining worker's admission for the next fence, or send it an error.

        The other workers' training loops must be able to hand over their state.
        """
        if member.state is not MemberState.JOINING:
            return
        workers = [self._members.workers[rank] for rank in sorted(self._members.training_ranks)]
        error = admission_error(self._table, workers)
        loops = all(worker.report.loops for worker in workers)
        if error is None and loops and member.report.loops:  # both have declared any node
            error = check_joining_node(self._members, member)
        if error is not None:
            self._outbox.worker(member.rank, failed(0, error))
        elif loops and (member.report.loops or not member.hello.node_size):
            member.ready = True
            if not self.fences.pending and is_node_ready(self._members, member):
                self._request_rebalance()

    def _announce(self, message: Any) -> None:
        for rank in sorted(self._members.training_ranks):
            self._outbox.worker(rank, message)

    def _packing(self, pack_bytes: int) -> tuple[int, ...]:
        order = self._hook_reports.order
        return order if worth_packing(self._table, order, pack_bytes) else ()

    def abandon(self, cause: str, level: str = "warning") -> None:
        """Cancel the plan change in progress, and tell the workers to keep the current plan."""
        number = self.fences.abort()
        self.auto_replan.on_fence_abandoned()
        if number:
            self._outbox.log(level, f"fence {number} abandoned: {cause}")
            self._outbox.workers(Go(number, self.current))

    def _propose(self, returning: tuple[int, ...] = ()) -> set[int]:
        """Propose the plan that follows a completed fence, and return the ranks that leave.

        Its tensor versions start at those that all ranks have consumed. ``returning`` are the ranks
        that contribute again after ``join()``.
        """
        fence = self.fences.current
        if fence is None:
            return set()
        change = self.fences.change
        pack_bytes = self.current.pack_bytes if change.pack_bytes is None else change.pack_bytes
        joined: list[tuple[int, int]] = []
        left: set[int] = set()
        packing, packed = self.current.packing, self.current.packed
        if not self.fences.immediate:
            least = 1 if self.can_wait() else self._config.min_workers
            joined += admit_ready_workers(self._members)
            left = release_leaving_workers(least, self._members, self._outbox, joined)
            joined = [member for member in joined if member[0] not in left]
            packing, packed = self._packing(pack_bytes), len(self._table)
        stay = [member for member in self.current.members if member[0] not in left]
        route = self.route.choose(self.current)
        self.proposal = self.current._replace(
            members=tuple(sorted((*stay, *joined))),
            joined=(*returning, *(rank for rank, _ in joined)),
            slice_bytes=change.slice_bytes or self.current.slice_bytes,
            pack_bytes=pack_bytes,
            window=self.current.window if change.window is None else change.window,
            packing=packing,
            packed=packed,
            servers=rebalance_servers(self.current, self._members, self._shares.weigh),
            lost=(),
            machines=route.machines,
            direct=route.direct,
            fence=fence.number,
            step=fence.step,
            versions=tuple(self.fences.target.items()),
        )
        self.fences.commit()
        return left


def admission_error(table: Table, workers: Iterable[Member]) -> UsageError | None:
    """Return an error if the running job cannot admit new workers, else None."""
    if table.running:
        text = f"the job has a running value, {table.running!r}, and admits no new workers"
        hint = "start the job with all its workers; those that are lost cannot come back"
        return UsageError(text, tensor=table.running, hint=hint)
    without = [worker for worker in workers if not worker.report.loops]
    if not any(worker.step for worker in without):
        return None
    ranks = format_ranges([worker.rank for worker in without])
    text = f"the training loop of rank {ranks} cannot admit new workers"
    return UsageError(text, hint="write the loop with gradsum.State: for step in state.steps(...)")


def admit_ready_workers(members: Membership) -> list[tuple[int, int]]:
    """Admit the workers whose whole node is ready, and return their ranks and incarnations."""
    joining = [members.workers[rank] for rank in sorted(members.ranks(MemberState.JOINING))]
    ready = [worker for worker in joining if is_node_ready(members, worker)]
    for worker in ready:
        members.set_state(worker, MemberState.ACTIVE)
    return [(worker.rank, worker.incarnation) for worker in ready]


def release_leaving_workers(
    least: int, members: Membership, outbox: Outbox, joined: list[tuple[int, int]]
) -> set[int]:
    """Remove the workers that requested to leave an elastic job, and return their ranks.

    None is removed if fewer than ``least`` would remain (E6), or only those that have just
    ``joined``, which need their state. The rest of a node that a rank has left goes too.
    """
    workers = members.workers
    asking = (workers[rank] for rank in members.training_ranks if workers[rank].report.leaves)
    leaving = {member.rank for worker in asking for member in list_node(members, worker)}
    leaving |= find_incomplete_nodes(members)
    stay = members.ranks(*PARTICIPATING) - leaving
    if not least or len(stay) < least or stay <= dict(joined).keys():
        return set()
    for rank in sorted(leaving):
        outbox.log("info", f"{workers[rank].title} leaves on request")
        outbox.worker(rank, Left(rank))
        members.release(workers[rank])
    return leaving
