"""The coordinator of a simulated cluster, reduced to its answers: table, plan, fence, joins.

Its connections are reliable but news takes its time: plan and table come in either order, and
members adopt a new plan at different moments.
"""

from __future__ import annotations

import random
from functools import partial

from gradsum.proto.control import MemberReport
from gradsum.proto.plans import PlanMessage, ServerInfo
from gradsum.scheduler.coordinator.changes.next_plan import (
    orphaned,
    rebalance_servers,
    without_servers,
)
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import Table, TensorSpec
from gradsum.server.protocol import events as serving
from gradsum.server.protocol.coordinator_protocol import place_in
from gradsum.worker.protocol import events as working
from tests.scheduler.driver import hello
from tests.sim.machines import InsidePort, Machines
from tests.sim.network import Clock
from tests.sim.ports import JOB, Port, ServerPort, WorkerPort
from tests.sim.workload import Job


class Coordinator:
    """The table, the plan and the fence, as far as the data plane sees them."""

    def __init__(self, job: Job, clock: Clock, rng: random.Random) -> None:
        self.job = job
        self.machines: Machines | None = None
        self.clock = clock
        self.rng = rng
        self.ports: list[ServerPort | WorkerPort] = []
        self.table = Table()
        self.plan: PlanMessage | None = None
        self.alive = set(range(job.servers))
        self.came: dict[int, dict[int, int]] = {}  # newcomer -> where all tensors stood
        self.joined: list[int] = []
        self.published: set[int] = set()  # ranks whose final broadcast has returned
        self.gone: set[int] = set()
        self.aborted: set[int] = set()  # windows whose fence a forced epoch has ended
        self.fence = 0
        self.at: dict[int, dict[int, int]] = {}
        self.target: dict[int, int] | None = None
        self._consumed: set[int] = set()
        self._late = sorted(job.late, key=lambda entry: entry[0])

    def start(self, ports: list[ServerPort | WorkerPort]) -> None:
        """The first plan goes to everybody; workers connect when they have it."""
        job, self.ports = self.job, ports
        for spec in job.early:
            self.table.append(spec)
        infos = tuple(
            ServerInfo(index, 100 + index, *[str(100 + index)] * 2, weight)
            for index, weight in enumerate(job.weights)
        )
        first = [rank for rank in range(job.workers) if rank not in job.newcomers]
        members = tuple((rank, 10 + rank) for rank in first)
        self.plan = PlanMessage(
            "c",
            JOB,
            1,
            members,
            infos,
            job.slice_bytes,
            0,
            (),
            0,
            0,
            0,
            (),
            job.deterministic,
            tuple((rank, b"token%d" % rank) for rank in range(job.workers)),
        )
        if self.machines is not None:
            self.plan = self.plan._replace(machines=self.machines.described(set(first)))
        for port in ports:
            self._send(port, 0, self.rng.random())

    def fetch(self, port: Port, start: int) -> None:
        """A member asks for the plan and the rest of the table."""
        self._send(port, start, self.rng.random() * 0.1)

    def _send(self, port: Port, start: int, after: float) -> None:
        """Plan and table, in either order: the connection is reliable, its use need not be."""
        parts = [lambda: self._give_plan(port), lambda: self._give_table(port, start)]
        self.rng.shuffle(parts)
        for part in parts:
            self.clock.after(after, part)
            after += self.rng.random() * 0.02

    def _give_plan(self, port: Port) -> None:
        if self.plan is None:
            return
        relays = () if self.machines is None else self.machines.tokens()
        message = self.plan._replace(tokens=(*self.plan.tokens, *relays))
        plan = Plan.of(message)
        if isinstance(port, WorkerPort):
            plan = Plan.for_rank(message, port.core.rank)
            if port.core.rank not in plan.members:
                return
        if isinstance(port, InsidePort):
            port.process.adopt(message)
        elif isinstance(port, ServerPort):
            if (event := place_in(message, port.incarnation)) is not None:
                port.step(event)
        elif isinstance(port, WorkerPort):
            port.step(working.Adopt(plan))

    def _give_table(self, port: Port, start: int) -> None:
        specs = self.table.since(start)
        if isinstance(port, InsidePort):
            port.process.extend(start, specs)
        elif isinstance(port, ServerPort):
            port.step(serving.Extend(start, specs))
        elif isinstance(port, WorkerPort):
            port.step(working.Extend(start, specs))

    def register(self, window: int) -> None:
        """A rank enters a window: tensors first named there join the table."""
        while self._late and self._late[0][0] <= window:
            self.append(self._late.pop(0)[1])

    def append(self, spec: TensorSpec) -> int:
        """One more tensor; everybody hears of it some time."""
        start = len(self.table)
        key = self.table.append(spec)
        for port in self.ports:
            self.clock.after(self.rng.expovariate(4.0), partial(self._give_table, port, start))
        return key

    def arrive(self, rank: int, begun: dict[int, int]) -> None:
        """A rank is at the fence."""
        self.at[rank] = begun
        self._aim()

    @property
    def outside(self) -> set[int]:
        """Ranks that have not come yet."""
        return set(self.job.newcomers) - self.came.keys()

    def _aim(self) -> None:
        """All are there: what all have begun can complete, and nothing else (E1)."""
        plan = self.plan
        there = self.at.keys() | set(self.joined) | self.gone | self.outside
        if plan is None or len(there) < self.job.workers:
            return
        clocks = dict(plan.versions)
        self.target = {}
        for key in range(len(self.table)):
            start = clocks.get(key, self.table[key].first - 1)
            ranks = self.table[key].policy.domain(self.at)
            self.target[key] = min((self.at[rank].get(key, start) for rank in ranks), default=start)

    def consumed(self, rank: int) -> None:
        """A rank has the sums up to the target."""
        self._consumed.add(rank)
        if self._consumed == self.at.keys() and self.alive:
            self._go(self.target or {})

    def join(self, rank: int) -> None:
        """A rank has no more data (E7)."""
        self.joined.append(rank)
        self._finish()
        if self.at:
            self._aim()

    def _finish(self) -> None:
        """Once all that are left have joined, the last of them hands out its weights."""
        last = [rank for rank in self.joined if rank not in self.gone][-1:]
        everybody = len(self.gone | set(self.joined) | self.outside) == self.job.workers
        if last and everybody and self.table.key("weights") is None:
            policy = Policy("broadcast", last[0])
            self.append(TensorSpec("weights", "float32", "float32", (11,), policy, 1))

    def evict(self, rank: int) -> None:
        """A forced epoch without a rank; a fence that is not committed is over (E2)."""
        if self.plan is None:
            return
        self.gone.add(rank)
        if self.fence:
            self.aborted.add(self.fence)
            self._forget()
        members = tuple(member for member in self.plan.members if member[0] not in self.gone)
        self.plan = self.plan._replace(epoch=self.plan.epoch + 1, members=members)
        for port in self.ports:
            self._send(port, len(port.table), self.rng.random() * 0.3)
        self._finish()

    def force_epoch(self, first: Port) -> None:
        """Begin a forced epoch that moves nothing, of which one member hears at once."""
        if self.fence:
            self.aborted.add(self.fence)
            self._forget()
        self.plan = self.plan._replace(epoch=self.plan.epoch + 1)
        for port in self.ports:
            self._send(port, len(port.table), 0.0 if port is first else self.rng.random() * 0.3)

    def lose_server(self, place: int) -> None:
        """A forced epoch that deals a server's slices to the others (E2, E4)."""
        self.alive.discard(place)
        self._mend()

    def add_server(self, port: ServerPort, place: int) -> None:
        """A server comes: its share is of the next fence, unless no other is left."""
        self.ports.append(port)
        self.alive.add(place)
        self._mend()

    def replace_relay(self, number: int) -> None:
        """A forced epoch with another relay of a machine (L4), or an heir of its stripes (L8)."""
        if self.plan is None or self.machines is None:
            return
        if self.fence:
            self.aborted.add(self.fence)
            self._forget()
        plan = None
        if self.job.inherits and self.rng.random() < self.job.inherits:
            plan = self.machines.pass_on(self.plan, number, len(self.table))
        if plan is None:
            plan = self.machines.replace(self.plan, number, len(self.table))
            self.ports += [self.machines.processes[number][-1].inside]
        self.plan = plan._replace(epoch=plan.epoch + 1)
        for port in self.ports:
            self._send(port, len(port.table), self.rng.random() * 0.3)

    def _newcomers(self, plan: PlanMessage) -> list[ServerInfo]:
        """Servers that the plan does not name; one that is gone again leaves an empty place."""
        places = range(len(plan.servers), max(self.alive, default=-1) + 1)
        return [
            ServerInfo(i, 100 + i if i in self.alive else 0, *[str(100 + i)] * 2, 0.0)
            for i in places
        ]

    def _mend(self) -> None:
        plan = self.plan
        gone = [] if plan is None else orphaned(plan, self.alive)
        if plan is None or not gone or not self.alive:
            return
        if self.fence:
            self.aborted.add(self.fence)
            self._forget()
        left = self.alive & set(range(len(plan.servers)))
        heirs = [] if left else self._newcomers(plan)
        plan = without_servers(plan, gone, len(self.table), heirs)
        self.plan = plan._replace(epoch=plan.epoch + 1)
        for port in self.ports:
            self._send(port, len(port.table), self.rng.random() * 0.3)

    def _forget(self) -> None:
        self.at.clear()
        self.target = None
        self._consumed.clear()
        self.fence = 0

    def _drain_server(self, plan: PlanMessage) -> None:
        """A server asks to leave, and the real code chooses the servers of the next plan.

        It exits soon, with or without the news, and no forced epoch follows.
        """
        place = next((place for place in self.job.drains if place in self.alive), None)
        if place is None or len(self.alive) == 1:
            return
        members = Membership(self.job.workers, self.job.servers, bytes)
        members.enter(0, b"w", hello("worker", 0), self.clock.now)
        for index in sorted(self.alive):
            server = members.enter(index, b"%d" % index, hello("server", index), self.clock.now)
            server.report = MemberReport(drains=index == place)
        chosen = rebalance_servers(plan, members)
        self.alive = {info.number for info in chosen if info.incarnation}
        self.clock.after(self.rng.random(), self.ports[place].kill)

    def _go(self, versions: dict[int, int]) -> None:
        """GO: a new plan with packing and other slices, to servers and workers in any order."""
        rng, table, plan = self.rng, self.table, self.plan
        if plan is None:
            return
        self._drain_server(plan)
        coming = sorted(self.outside - self.gone)
        self.came |= dict.fromkeys(coming, versions)
        members = sorted((*plan.members, *((rank, 10 + rank) for rank in coming)))
        packing = [key for key in range(len(table)) if table[key].first <= self.fence]
        rng.shuffle(packing)
        servers = tuple(
            info._replace(weight=rng.choice((1.0, 0.4)))
            if info.number in self.alive
            else ServerInfo(info.number, 0, "", "", 0.0)
            for info in (*plan.servers, *self._newcomers(plan))
        )
        self.plan = plan._replace(
            epoch=plan.epoch + 1,
            fence=plan.fence + 1,
            step=self.fence,
            servers=servers,
            lost=(),
            members=tuple(members),
            joined=tuple(coming),
            slice_bytes=rng.choice((8, 16, 40, 64)) * self.job.scale,
            pack_bytes=rng.choice((0, 40, 100, 400)) * self.job.scale,
            packing=tuple(packing) if rng.random() < 0.8 else (),
            packed=len(table),
            versions=tuple(sorted(versions.items())),
        )
        if self.machines is not None:
            self.plan = self.machines.choose_route(self.plan)
        self._forget()
        for port in self.ports:
            self._send(port, len(port.table), rng.random() * 0.3)
