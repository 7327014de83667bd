"""Machines with a relay: its two halves as one process, and a coordinator that knows of them."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

from gradsum.proto.data import Frame
from gradsum.proto.plans import Machine, PlanMessage, ServerInfo
from gradsum.scheduler.plan.levels import (
    after_fence,
    pass_on_stripes,
    replace_relay,
    server_peers,
    shards_of,
)
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.server.protocol import events as serving
from gradsum.server.protocol.coordinator_protocol import place_in
from gradsum.server.protocol.engine import Engine
from gradsum.server.reduce.adder import Adder
from gradsum.server.reduce.buffers import no_shared_memory
from gradsum.server.relay.core import RelayCore
from gradsum.server.relay.level import RelayLevel
from gradsum.server.relay.relay import Relay
from gradsum.worker.protocol.events import FetchPlan
from tests.sim.pool import Pool
from tests.sim.ports import Port, ServerPort, WorkerPort
from tests.sim.workload import Job

HEARTBEAT = 0.5
FIRST = 1_000  # incarnation of the first relay


class RelayProcess:
    """The ``life``-th relay of a machine."""

    def __init__(self, job: Job, number: int, life: int, **common: Any) -> None:
        pool, bounds = Pool(), Bounds(job.window, job.skew)
        self.number = number
        self.incarnation = FIRST * (number + 1) + life
        self.token = b"relay%d" % self.incarnation
        machine = Machine(number, (), ())
        engine = Engine(
            bounds=bounds,
            park_bytes=job.park,
            adder=Adder(pool.take) if job.placed else Adder(),
            level=RelayLevel,
        )
        self._job, self._peer, self._common = job, machine.peer, common
        self._stands_by = False
        self.allocate = pool.take if job.placed else no_shared_memory
        self.inside = InsidePort(self, engine, self.incarnation, pool, job.placed, **common)
        self._begin_job()

    def _begin_job(self) -> None:
        job, common = self._job, self._common
        core = RelayCore(self._peer, bounds=Bounds(job.window), heartbeat=HEARTBEAT)
        self.relay = Relay(self.inside.engine, core)
        self.above = AbovePort(self, core, self.incarnation, self.token, job.placed, **common)

    def _stand_by(self) -> None:
        """Drop all state (as on Reset in server/network/process.py), and fetch the table again."""
        self.inside.workers.disconnect_all(self.inside.clock.now)
        self.above.servers.close()
        self.above.kill()
        self.inside.engine.step(serving.Reset(), self.inside.clock.now)
        self._begin_job()
        self.inside.fetch(self.inside, 0)

    def carry_out(self, actions: list[Any]) -> None:
        """Actions of both halves."""
        for action in actions:
            if isinstance(action, serving.Disconnect | serving.FetchPlan | FetchPlan):
                self.inside.carry_out(action)
            else:
                self.above.carry_out(action)
        self.inside.soon()
        self.above.soon()

    def adopt(self, message: PlanMessage) -> None:
        """The coordinator has sent a plan."""
        event = place_in(message, self.incarnation)
        if self.inside.killed:
            return
        stood_by, self._stands_by = self._stands_by, bool(message.direct)
        if self._stands_by and not stood_by:
            self._stand_by()
        elif event is not None:
            self.inside.step(event)

    def extend(self, start: int, specs: tuple[TensorSpec, ...]) -> None:
        """The coordinator has sent a part of the table."""
        self.inside.step(serving.Extend(start, specs))

    @property
    def is_needed(self) -> bool:
        """Whether it has told a server of a sum that none of its ranks has (L2)."""
        failover, slots = self.above.core._failover, self.relay.engine.state.slots
        answered = failover._owners.keys() - failover.unanswered.keys()
        waiting = (slots[place].done for place in answered if place in slots)
        return self.inside.muted and any(done is not None for done in waiting)

    def kill(self) -> None:
        """The process is gone."""
        self.inside.kill()
        self.above.kill()


class InsidePort(ServerPort):
    """Towards the workers of the machine."""

    def __init__(self, process: RelayProcess, *args: Any, **common: Any) -> None:
        super().__init__(*args, **common)
        self.process = process

    def step(self, event: Any) -> None:
        if not self.killed:
            self.process.carry_out(self.process.relay.step_local(event, self.clock.now))


class AbovePort(WorkerPort):
    """Towards the servers."""

    def __init__(self, process: RelayProcess, *args: Any, **common: Any) -> None:
        super().__init__(*args, **common)
        self.process = process

    def step(self, event: Any) -> None:
        if isinstance(event, Frame) and event.saved:  # relay/servers_io.py expands it too
            event.payload = memoryview(event.payload)
        if not self.killed:
            self.process.carry_out(self.process.relay.step_upstream(event, self.clock.now))


class Machines:
    """The relays of a simulated cluster, by number. Entries of ``job.machines`` with the same
    ranks are the shards of one relay."""

    def __init__(self, job: Job, common: dict[str, Any]) -> None:
        self.job = job
        self._common = common
        self.processes = [[self._start(number, 0)] for number in range(len(job.machines))]
        self.retired: set[int] = set()  # shards that have an heir, or had one
        self._known: dict[int, Machine] = {}  # of the last plan
        self._random = random.Random(job.seed ^ 0xD12EC7)
        self.changes: Counter[str] = Counter()  # of the route

    def _start(self, number: int, life: int) -> RelayProcess:
        return RelayProcess(self.job, number, life, **self._common)

    def _remember(self, machines) -> None:
        self._known = {machine.number: machine for machine in machines}

    def mute(self) -> None:
        """From now on no rank gets a sum from the relays that run: all of them will be replaced."""
        for each in self.processes:
            each[-1].inside.muted = True

    def members(self, plan: PlanMessage | None) -> list[Port]:
        """Both halves of every relay that runs and has ranks left."""
        peers = {} if plan is None else server_peers(plan)
        alive = [each[-1] for each in self.processes if not each[-1].inside.killed]
        alive = [process for process in alive if process.above.core.rank in peers]
        return [port for p in alive for port in (p.inside, p.above)]

    def described(self, ranks: set[int]) -> tuple[Machine, ...]:
        """The machines as a plan names them after a fence: lost relays leave empty places."""
        found = []
        for number, each in enumerate(self.processes):
            here = [rank for rank in self.job.machines[number] if rank in ranks]
            if here and number not in self.retired:
                entry = after_fence(number, here, _info(each[-1]), self._known.get(number))
                all_, own = self.job.machines, self.job.machines[number]
                used = [n for n in range(len(all_)) if all_[n] == own and n not in self.retired]
                found.append(entry._replace(shard=used.index(number), shards=len(used)))
        self._remember(found)
        return tuple(found)

    def choose_route(self, plan: PlanMessage) -> PlanMessage:
        """Return the plan of a fence with its relays, which may begin or cease to stand by."""
        ranks, is_direct = {rank for rank, _ in plan.members}, bool(plan.direct)
        if self.job.stands_by and self._random.random() < 0.8:
            is_direct = not is_direct
            self.changes["left" if is_direct else "returned"] += 1
        if not is_direct:
            return plan._replace(machines=self.described(ranks), direct=())
        self._remember(())
        return plan._replace(machines=(), direct=tuple(sorted(ranks)))

    def replace(self, plan: PlanMessage, number: int, tensors: int) -> PlanMessage:
        """A relay was lost; the launcher has started another one in its place."""
        each = self.processes[number]
        each.append(self._start(number, len(each)))
        plan = replace_relay(plan, number, _info(each[-1]), tensors)
        self._remember(plan.machines)
        return plan

    def pass_on(self, plan: PlanMessage, number: int, tensors: int) -> PlanMessage | None:
        """A shard was lost with its machine. Return None if no other shard can inherit (L8)."""
        lost = next((machine for machine in plan.machines if machine.number == number), None)
        shards = () if lost is None else shards_of(plan, lost.ranks[0])
        heirs = [each.shard for each in shards if each.heir is None and each.number != number]
        if not heirs:
            return None
        self.retired.add(number)
        plan = pass_on_stripes(plan, number, self._random.choice(heirs), tensors)
        self._remember(plan.machines)
        return plan

    def tokens(self) -> tuple[tuple[int, bytes], ...]:
        """Of the relays that run."""
        return tuple((each[-1].above.core.rank, each[-1].token) for each in self.processes)


def _info(process: RelayProcess) -> ServerInfo:
    return ServerInfo(0, process.incarnation, *[str(process.incarnation)] * 2, 0.0)


def shard(job: Job, seed: int) -> Job:
    """Give every rank of a settled job a relay of 1 to 3 shards, and lose some more of these."""
    rng = random.Random(seed ^ 0x5AAD)
    alone = set(range(job.workers)).difference(*job.machines)
    job.machines += tuple((rank,) for rank in sorted(alone))
    job.machines += tuple(ranks for ranks in job.machines for _ in range(rng.choice((0, 1, 1, 2))))
    job.relay_losses += tuple(
        (rng.choice((0.6, 2.0, 2 * job.chaos)) * rng.random(), rng.randrange(len(job.machines)))
        for _ in range(rng.randint(0, 3))
    )
    return job


def place_in_sites(job: Job, seed: int) -> Job:
    """Put the ranks of a job into up to three sites, each rank on a machine with its own shards.

    A rank is lost with its machine: with its shards and, if one is due to fail, a server. Other
    shards are lost alone, and most of them are not replaced.
    """
    rng = random.Random(seed ^ 0x517E)
    names = [rng.randrange(rng.choice((1, 2, 2, 3))) for _ in range(job.workers)]
    hosts = [rank for rank in range(job.workers) for _ in range(rng.choice((1, 1, 2)))]
    job.machines = tuple(
        tuple(rank for rank, name in enumerate(names) if name == names[host]) for host in hosts
    )
    job.relay_losses = tuple(
        (at, number) for at, rank in job.losses for number, host in enumerate(hosts) if host == rank
    )
    job.relay_losses += tuple(
        (rng.choice((0.6, 2.0, 2 * job.chaos)) * rng.random(), rng.randrange(len(hosts)))
        for _ in range(rng.randint(1, 3))
    )
    if job.losses and job.failures and rng.random() < 0.5:
        job.failures = ((job.losses[0][0], job.failures[0][1]), *job.failures[1:])
    job.relay_follows = bool(job.failures) and rng.random() < 0.3
    job.inherits = 0.8
    return job


def settle(job: Job, seed: int) -> Job:
    """Put the ranks of a job on machines, most of them with a relay. In most jobs relays are lost,
    and in some a whole machine."""
    rng = random.Random(seed ^ 0xFACE)
    ranks = list(range(job.workers))
    rng.shuffle(ranks)
    machines = []
    while ranks:
        size = rng.choice((1, 2, 2, 3, 4))
        here, ranks = ranks[:size], ranks[size:]
        if len(here) > 1 or rng.random() < 0.3:
            machines.append(tuple(sorted(here)))
    job.machines = tuple(machines)
    if machines and rng.random() < 0.7:
        spans = (0.6, 2.0, 2 * job.chaos)
        job.relay_losses = tuple(
            (rng.choice(spans) * rng.random(), rng.randrange(len(machines)))
            for _ in range(rng.randint(1, 3))
        )
    survivors = set(range(job.workers)) - {rank for _, rank in job.losses} - set(job.newcomers)
    if job.losses and machines and survivors - set(machines[0]) and rng.random() < 0.3:
        at = 2 * job.chaos * rng.random()
        job.losses += tuple((at, rank) for rank in machines[0])
        job.relay_losses += ((at, 0),)
    job.relay_follows = bool(job.failures) and bool(machines) and rng.random() < 0.5
    return job
