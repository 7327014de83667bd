"""Rollout: distributes a plan, to the servers first and then to the workers (I4).

- A plan is sent to all servers, with the workers' tokens, and resent until each has acknowledged
  its epoch. Only then do workers get it.
- A withheld plan is journaled but not sent, so the next plan can reuse its epoch (E2a).
- A live server that does not acknowledge a plan is dropped.
- Epochs increase over all jobs of a coordinator, so that a server that missed the end of a job does
  not mistake the next job's plan for an old one.
"""

from __future__ import annotations

from gradsum.proto.backoff import Backoff
from gradsum.proto.key_lists import scale_retry
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.changes.next_plan import Weigh, server_info, weigh_equal_links
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.links.link_report import LinkReport
from gradsum.scheduler.tuning.slice_size import LARGEST, LOCAL, START, choose_first_size


def _first_slices(config: Config, members: Membership) -> int:
    """Return the slice size to use until bandwidth is measured.

    Between machines it is small, since large slices cost seconds on a slow link. On one machine,
    and in deterministic mode, it may never change: it then depends only on the number of servers,
    so that they share a mid-sized tensor.
    """
    if not config.auto_slices:
        return config.slice_bytes
    if not members.one_machine and not config.deterministic:
        return START
    return LOCAL if members.together else LARGEST // min(max(len(members.servers), 1), 4)


def first_plan(
    config: Config,
    coordinator: str,
    members: Membership,
    workers: list[Member],
    weigh: Weigh = weigh_equal_links,
) -> PlanMessage:
    """Return a job's initial plan, without tensors. ``Rollout.start`` assigns its version."""
    servers = [member for _, member in sorted(members.servers.items())]
    shares = weigh(workers, servers)
    return PlanMessage(
        coordinator=coordinator,
        job=members.job or "",
        epoch=0,
        members=tuple((m.rank, m.incarnation) for m in workers),
        servers=tuple(server_info(m, share) for m, share in zip(servers, shares, strict=True)),
        slice_bytes=_first_slices(config, members),
        pack_bytes=config.pack_bytes,
        packing=(),
        packed=0,
        fence=0,
        step=0,
        versions=(),
        deterministic=config.deterministic,
        tokens=(),
        machines=members.relays.machines(workers),
    )


def fit_first_slices(plan: PlanMessage, config: Config, links: LinkReport) -> PlanMessage:
    """Return a job's initial plan with larger slices, if probes have found all links fast."""
    probed = links.find_slowest_rate()
    if not probed or not config.auto_slices or config.deterministic:
        return plan
    size = choose_first_size(probed, sum(not machine.is_spare for machine in links.machines))
    return plan._replace(slice_bytes=max(size, plan.slice_bytes))


class Rollout:
    """Sends a new plan to the servers and tracks their acknowledgments."""

    def __init__(self, members: Membership, outbox: Outbox, resend: float) -> None:
        self.pending: PlanMessage | None = None
        self.is_withheld = False
        self._members = members
        self._outbox = outbox
        self._resend = resend
        self._acked: set[int] = set()
        self._awaited: dict[int, Member] = {}  # saves a search at each acknowledgment
        self._epoch = 0
        self._retry = Backoff()
        self._since = 0.0  # when the plan was first sent

    def start(self, plan: PlanMessage, now: float, *, withhold: bool = False) -> None:
        """Assign the next version number to a plan, and send it to the servers or withhold it."""
        if not self.is_withheld:
            self._epoch += 1
        self.pending = plan._replace(epoch=self._epoch)
        self._since = now
        self._acked.clear()
        self._awaited.clear()
        self.is_withheld = withhold
        if not withhold:
            self.release(now)

    def release(self, now: float) -> None:
        """Send the pending plan for the first time."""
        self.is_withheld, self._since, self._retry = False, now, Backoff()
        self.send(now)

    def discount_pause(self, seconds: float) -> None:
        """Give the servers more time, since their acknowledgments were not read for this long."""
        self._since += seconds

    @property
    def epoch(self) -> int:
        """The highest plan version assigned so far."""
        return self._epoch

    def resume(self, plan: PlanMessage | None, epoch: int, now: float) -> None:
        """Mark the journaled plan as pending after a restart, since servers may have missed it."""
        self.pending, self._epoch, self._since = plan, epoch, now

    def send(self, now: float) -> None:
        """Send the plan to the servers that have not acknowledged it."""
        keys = 0 if self.pending is None else len(self.pending.versions)
        self._retry.record_attempt(now, self._resend * scale_retry(keys))
        if self.pending is not None:
            served = {machine.number: machine.ranks for machine in self.pending.machines}
            copies: dict[tuple[int, ...] | None, PlanMessage] = {}  # each is encoded once
            for server in self._members.everyone():
                if not (server.is_worker or server.incarnation in self._acked):
                    clients = served.get(server.rank, ()) if server.is_relay else None
                    if clients not in copies:
                        copies[clients] = self.for_server(self.pending, server)
                    self._outbox.peer(server.peer, copies[clients])

    def resend_if_due(self, now: float) -> None:
        """Resend the pending plan to servers that have not acknowledged it, if a retry is due."""
        if self.pending is not None and not self.is_withheld and now >= self._retry.due:
            self.send(now)

    def find_unresponsive(self, now: float, limit: float) -> list[Member]:
        """Return the servers that left the plan unacknowledged for ``limit`` seconds.

        Time during which a server was busy does not count.
        """
        if self.pending is None:
            return []
        if now - self._since < limit * scale_retry(len(self.pending.versions)):
            return []
        servers = [server for _, server in sorted(self._list_awaited(self.pending).items())]
        return [server for server in servers if not server.busy and now - server.back >= limit]

    def for_server(self, plan: PlanMessage, server: Member) -> PlanMessage:
        """Return the plan with the tokens of the clients that may connect to ``server`` (I2)."""
        relays, workers = self._members.relays.members, self._members.workers
        if server.is_relay:
            here = {rank for m in plan.machines if m.number == server.rank for rank in m.ranks}
            found = {rank: member.token for rank, member in workers.items() if rank in here}
        else:
            away = {rank for machine in plan.machines for rank in machine.ranks}
            found = {rank: member.token for rank, member in workers.items() if rank not in away}
            found |= {m.peer: relays[m.number].token for m in plan.machines if m.number in relays}
        return plan._replace(tokens=tuple(sorted(found.items())))

    def ack(self, server: int, epoch: int) -> PlanMessage | None:
        """Record that a server process has acknowledged the pending plan.

        Return the plan once all servers have done so.
        """
        if self.pending is None or epoch != self.pending.epoch:
            return None
        self._acked.add(server)
        self._awaited.pop(server, None)
        return self.complete()

    def complete(self) -> PlanMessage | None:
        """Finish the rollout and return the plan if all servers acknowledged it, else None."""
        plan = self.pending
        if plan is None or self.is_withheld:
            return None
        if any(server.present for server in self._awaited.values()):
            return None
        self._awaited = self._list_awaited(plan)
        if self._awaited:
            return None
        self.pending = None
        return plan

    def _list_awaited(self, plan: PlanMessage) -> dict[int, Member]:
        """Return the plan's servers and relays that have yet to acknowledge it, by incarnation."""
        relays = (machine.relays[-1].incarnation for machine in plan.machines)
        named = {*(server.incarnation for server in plan.servers), *relays} - self._acked
        return {
            member.incarnation: member
            for member in self._members.everyone()
            if not member.is_worker and member.incarnation in named
        }

    def drop(self) -> None:
        """Cancel the rollout of the pending plan."""
        self.pending, self.is_withheld = None, False
