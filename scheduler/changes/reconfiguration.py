"""Reconfiguration: the current plan of a running job, and the plan that will replace it.

- Servers get a plan before it is active. Until then it is in ``proposal``.
- At a planned epoch (E1) workers join and leave, and all slices may move.
- A forced epoch (E2), after the loss of a member, abandons the open fence; its Go releases the
  ranks that wait there.
- A job that loses its last server waits for a new one until a timeout.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from gradsum.errors import PeerLost, UsageError
from gradsum.proto.control import Enter, Firings, Left
from gradsum.proto.plans import AtFence, Consumed, Fence, FenceAck, Go, PlanMessage, Replan
from gradsum.ranges import format_ranges
from gradsum.scheduler.changes.auto_replan import AutoReplan
from gradsum.scheduler.changes.fence import Change, Fences
from gradsum.scheduler.changes.hook_reports import HookReports, worth_packing
from gradsum.scheduler.changes.lost_relays import LostRelays
from gradsum.scheduler.changes.next_plan import (
    dealt_anew,
    fixed,
    machines,
    newcomers,
    orphaned,
    unfit,
    without_rank,
    without_servers,
)
from gradsum.scheduler.members.gather import failed
from gradsum.scheduler.members.job_settings import Config
from gradsum.scheduler.members.member import TAKING_PART, Member, State
from gradsum.scheduler.members.membership import Membership
from gradsum.scheduler.members.outbox import Outbox
from gradsum.scheduler.members.reachability import LEAVES, LOOPS
from gradsum.scheduler.members.relays import information
from gradsum.scheduler.plan.levels import replace_relay
from gradsum.scheduler.plan.table import Table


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
    ) -> None:
        self.current = plan
        self.proposal: PlanMessage | None = None
        self.fences = Fences(last_fence)
        self.auto_replan = AutoReplan(config, plan, members, self.fences, table, outbox)
        self._given_up = 0  # number of the fence that a forced epoch has abandoned
        self._uneven = False  # members were lost since the last rebalancing
        self._again = 0.0  # when a new fence may be requested after one that a rank did not reach
        self._bereft: tuple[float, PeerLost] | None = None  # since when no server is left, and why
        self._machines = machines(members)[0]  # of the workers, when shares were computed
        self.lost_relays = LostRelays(config.replacement, members)
        self._config = config
        self._members = members
        self._outbox = outbox
        self._table = table
        self._hook_reports = hook_reports

    def resume(self, fence: Fence | None) -> None:
        """Restore state after a coordinator restart, abandoning any fence that was open."""
        if fence is not None and fence.number > self.current.fence:
            self.fences.given_up, self._given_up = fence, fence.number
        self._uneven = self._config.elastic  # members may have been lost meanwhile
        if not self.current.packing:
            self.pack()

    @property
    def bereft(self) -> bool:
        """Whether no server is left and the job waits for a new one."""
        return self._bereft is not None

    def overdue(self, now: float) -> PeerLost | None:
        """Return the fatal error if the last server was not replaced in time, else None."""
        if self._bereft is None or now - self._bereft[0] < self._config.replacement:
            return None
        return self._bereft[1]

    def advance(self, now: float) -> set[int]:
        """Open, complete or abandon a fence as needed. Return the ranks that leave the job."""
        if self.proposal or self._bereft:
            return set()
        if self._table.running and self.fences.busy:
            self._keep_slices()
        at_work = self._members.at_work
        consume = self.fences.aim(at_work, self._table, self.current.versions)
        if consume is not None:
            self._announce(consume)
        if self.fences.complete(at_work):
            return self._propose()
        if self.fences.overdue(now, self._config.fence_limit):
            awaited = format_ranges(self.fences.awaited(at_work))
            self.give_up(f"rank {awaited} did not reach it in {self._config.fence_limit:g} s")
            self._again = now + self._config.fence_limit
        elif at_work and not fixed(self._table):
            workers = [self._members.workers[rank] for rank in sorted(at_work)]
            self.auto_replan.advance(self.current, workers, now)
            if not self.fences.busy and self._is_due(workers, now):
                self._renew()
            fence = self.fences.open(self.current.epoch)
            if fence is not None:
                self._announce(fence)
        return set()

    def _is_due(self, workers: list[Member], now: float) -> bool:
        """Return whether a fence is needed to release a worker or to rebalance after a loss."""
        if any(worker.info.get(LEAVES) for worker in workers):
            return True
        loops = all(worker.info.get(LOOPS) for worker in workers)
        return self._uneven and loops and now >= self._again

    def _renew(self) -> None:
        """Request a fence at which to rebalance, repack, and let workers join or leave."""
        if not fixed(self._table):
            self.fences.request(Change())

    def _keep_slices(self) -> None:
        """Abandon the fence and reject joining workers, since a running value freezes the plan."""
        self.give_up(fixed(self._table), "info")
        for member in self._members.workers.values():
            if member.ready:
                self.enter(member, Enter(member.rank))

    def pack(self) -> None:
        """Request a plan change if any small tensors can be packed into a shared buffer."""
        if self._packing(self.current.pack_bytes):
            self._renew()

    def adopt(self, plan: PlanMessage) -> None:
        """Make an acknowledged plan the current one and tell the workers to continue with it."""
        forced, again = plan.fence == self.current.fence, plan.epoch == self.current.epoch
        self.current = plan
        self.proposal = None
        if not forced:
            self._uneven = False
            self.auto_replan.adopted(plan)
            self.fences.close()
        self._outbox.workers(Go(max(plan.fence, self._given_up), plan))
        self._given_up = 0
        for rank in () if forced else plan.joined:
            for group, (counts, _) in self._hook_reports.taught.items():
                self._outbox.worker(rank, Firings(group, counts))
        if forced and not again:
            self._renew()  # rebalance shares and samples over the remaining members

    def evict(self, rank: int) -> None:
        """Propose a plan without ``rank`` immediately, without waiting for a fence (E2)."""
        self._force()
        self.proposal = without_rank(self.proposal or self.current, rank)

    def mend(self, now: float, error: PeerLost) -> bool:
        """Propose a plan that reassigns the slices of lost servers (E2, E4).

        Return False if no server is left. The job then fails with ``error`` unless a new one
        arrives in time.
        """
        plan, servers = self.proposal or self.current, self._members.servers
        gone = orphaned(plan, servers.keys())
        if not gone:
            return True
        self._force()
        left = any(info.incarnation and info.number in servers for info in plan.servers)
        heirs = [] if left else newcomers(plan, self._members)
        if not left and not heirs:
            self._bereft = (now, error)
            return False
        self._bereft = None
        self.proposal = without_servers(plan, gone, len(self._table), heirs)
        return True

    def take_server(self, now: float) -> None:
        """Put a new server to use: immediately if no other is left, else at the next fence."""
        if self._bereft is not None:
            self.mend(now, self._bereft[1])
        else:
            self._renew()

    def take_relay(self, relay: Member) -> None:
        """Put a new relay to use: immediately if it replaces one, else at the next fence (L4)."""
        self.lost_relays.replaced(relay.rank)
        plan = self.proposal or self.current
        if all(machine.number != relay.rank for machine in plan.machines):
            self._renew()
            return
        self._force()
        self.proposal = replace_relay(plan, relay.rank, information(relay), len(self._table))

    def _force(self) -> None:
        """Prepare an immediate plan change by abandoning the open fence, unless it is committed."""
        self._uneven = True
        self._given_up = max(self._given_up, self.fences.abort())
        if self._given_up:
            self.auto_replan.given_up()

    def remind(self, rank: int, step: int) -> None:
        """Resend the fence announcement or cancellation that a rank at ``step`` may have missed."""
        fence, over = self.fences.unheard(rank, step), self.fences.given_up
        if fence is not None and rank in self._members.at_work:
            self._outbox.worker(rank, fence)
        elif over is not None and step == over.step:
            self._outbox.worker(rank, Go(over.number, self.current))

    def replan(self, message: Replan) -> UsageError | None:
        """Request another slice size or packing at the next fence; returns the error if invalid."""
        error = unfit(message, self._table, self.fences.waiting)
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
        if member.state is not State.COMING:
            return
        workers = [self._members.workers[rank] for rank in sorted(self._members.at_work)]
        error = closed(self._table, workers)
        if error is not None:
            self._outbox.worker(member.rank, failed(0, error))
        elif all(worker.info.get(LOOPS) for worker in workers):
            member.ready = True
            if not self.fences.busy:
                self._renew()

    def _announce(self, message: Any) -> None:
        for rank in sorted(self._members.at_work):
            self._outbox.worker(rank, message)

    def _packing(self, pack_bytes: int) -> tuple[int, ...]:
        order = self._hook_reports.order
        return order if worth_packing(self._table, order, pack_bytes) else ()

    def give_up(self, cause: str, level: str = "warning") -> None:
        """Abandon the open fence: the ranks continue with the current plan."""
        number = self.fences.abort()
        self.auto_replan.given_up()
        if number:
            self._outbox.log(level, f"fence {number} abandoned: {cause}")
            self._outbox.workers(Go(number, self.current))

    def _propose(self) -> set[int]:
        """Propose the plan that follows a completed fence, and return the ranks that leave.

        Its tensor versions start at those that all ranks have consumed.
        """
        fence = self.fences.current
        if fence is None:
            return set()
        change = self.fences.change
        pack_bytes = self.current.pack_bytes if change.pack_bytes is None else change.pack_bytes
        joined, left = self._members.let_in(), let_out(self._config, self._members, self._outbox)
        stay = [member for member in self.current.members if member[0] not in left]
        before, self._machines = self._machines, machines(self._members)[0]
        self.proposal = self.current._replace(
            members=tuple(sorted((*stay, *joined))),
            joined=tuple(rank for rank, _ in joined),
            slice_bytes=change.slice_bytes or self.current.slice_bytes,
            pack_bytes=pack_bytes,
            window=self.current.window if change.window is None else change.window,
            packing=self._packing(pack_bytes),
            packed=len(self._table),
            servers=dealt_anew(
                self.current, self._members, change.weights, changed=before != self._machines
            ),
            lost=(),
            machines=self._members.relays.machines(
                self._members.workers.values(), self.current.machines
            ),
            fence=fence.number,
            step=fence.step,
            versions=tuple(self.fences.target.items()),
        )
        self.fences.commit()
        return left


def closed(table: Table, workers: Iterable[Member]) -> UsageError | None:
    """Return an error if the running job cannot admit new workers, else None."""
    if table.running:
        text = f"the job has a running value, {table.running!r}, and admits no new workers"
        hint = "start the job with all its workers; those that are lost cannot come back"
        return UsageError(text, tensor=table.running, hint=hint)
    without = [worker for worker in workers if not worker.info.get(LOOPS)]
    if not any(worker.step for worker in without):
        return None
    ranks = format_ranges([worker.rank for worker in without])
    text = f"the training loop of rank {ranks} cannot admit new workers"
    return UsageError(text, hint="write the loop with gradsum.State: for step in state.steps(...)")


def let_out(config: Config, members: Membership, outbox: Outbox) -> set[int]:
    """Release the workers that were asked to leave, if enough others remain (E6)."""
    workers = members.workers
    leaving = {rank for rank in members.at_work if workers[rank].info.get(LEAVES)}
    stay = members.ranks(*TAKING_PART) - leaving
    if not config.elastic or len(stay) < config.min_workers:
        return set()
    for rank in sorted(leaving):
        outbox.log("info", f"{workers[rank].title} leaves on request")
        outbox.worker(rank, Left(rank))
        members.depart(workers[rank], State.LEFT)
    return leaving
