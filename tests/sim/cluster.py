"""The cluster of one seed: n Cores, k Engines, a coordinator reduced to its answers, one clock.

Two phases: under faults nothing wrong may be returned (safety), and once the network is healed
everything must end within LIMIT virtual seconds and leave nothing behind (liveness).
"""

from __future__ import annotations

import random
from functools import partial
from typing import Any

from gradsum.scheduler.transfer.credit import Bounds
from gradsum.server.protocol.engine import Engine
from gradsum.server.reduce.adder import Adder
from gradsum.worker.protocol.core import Core
from tests.sim import report
from tests.sim.condensed import draw_process
from tests.sim.confirming_core import ConfirmingCore
from tests.sim.coordinator import Coordinator
from tests.sim.machines import Machines
from tests.sim.network import Clock, Faults, Network
from tests.sim.oracle import Oracle
from tests.sim.pool import Pool
from tests.sim.ports import Port, ServerPort, WorkerPort
from tests.sim.program import Rank
from tests.sim.running import AddingRank, Answers
from tests.sim.strangers import Stranger
from tests.sim.workload import Job

LIMIT = 60.0
HEARTBEAT = 0.5


class Hang(AssertionError):
    """Something did not end in bounded virtual time, or left something behind."""


class Cluster:
    """Build, run, judge. ``core`` and ``engine`` may be subclasses with planted bugs."""

    def __init__(
        self, job: Job, core: type[Core] = ConfirmingCore, engine: type[Engine] = Engine
    ) -> None:
        self.job = job
        self.rng = random.Random(job.seed + 1)
        self.clock = Clock()
        channels = ("pushes", "sums", "up", "down")
        self.faults = {name: Faults.draw(self.rng) for name in channels}
        if job.faults != "all":
            self.faults = {name: Faults(delay=each.delay) for name, each in self.faults.items()}
            if job.faults != "pauses":
                fault = "late" if job.faults == "epochs" else job.faults
                self.faults[self.rng.choice(channels)] = Faults(**{fault: 0.08})
        self.network = Network(self.clock, self.rng, self.faults)
        self.network.sealed |= job.faults == "mangles" and self.rng.random() < 0.5
        if job.strangers:
            self.network.sealed, self.network.stranger = True, Stranger(self.network, job.seed)
        if job.levels:
            self.network.draw_process = partial(draw_process, job)
        self.oracle = Oracle(job.workers)
        self.coordinator = Coordinator(job, self.clock, self.rng)
        self.healed = False
        self.network.on_send = self._interfere
        self._pause_rate = self.rng.choice((0.0, 0.0, 0.02))
        if job.faults != "all":
            self._pause_rate = 0.05 * (job.faults == "pauses")
        self._next_pause = self._next_epoch = 0.0
        common: dict[str, Any] = {
            "clock": self.clock,
            "network": self.network,
            "rng": self.rng,
            "fetch": self.coordinator.fetch,
        }
        self._engine, self._common = engine, common
        self.servers = [self._server(place) for place in range(job.servers)]
        self.machines = Machines(job, common) if job.machines else None
        self.coordinator.machines = self.machines
        self.workers = [
            WorkerPort(
                core(rank, bounds=Bounds(job.window), heartbeat=HEARTBEAT),
                10 + rank,
                b"token%d" % rank,
                job.placed,
                **common,
            )
            for rank in range(job.workers)
        ]
        program = AddingRank if job.additions else Rank
        self.ranks = [
            program(job, self.clock, self.rng, self.coordinator, self.oracle, worker)
            for worker in self.workers
        ]

        self.answers = Answers(job)
        for rank in self.ranks:
            if isinstance(rank, AddingRank):
                rank.answers = self.answers

    def _server(self, place: int) -> ServerPort:
        job, pool = self.job, Pool(live=self.job.additions > 0)
        engine = self._engine(
            bounds=Bounds(job.window, job.skew),
            park_bytes=job.park,
            adder=Adder(pool.take) if job.placed else Adder(),
        )
        return ServerPort(engine, 100 + place, pool, job.placed, **self._common)

    def run(self) -> None:
        """Both phases; raises Violation, Hang, or whatever escaped."""
        processes = [] if self.machines is None else self.machines.processes
        relays = [each[0].inside for each in processes]
        self.coordinator.start([*self.servers, *relays, *self.workers])
        for rank in self.ranks:
            rank.start()
        self._reset_links()
        kill = self._kill_in_round if self.job.aimed else self._kill
        for seconds, victim in self.job.losses:
            lose = self._lose_in_turn if self.job.in_turn else kill
            self.clock.after(seconds, partial(lose, victim))
        aimed = self.job.aimed and not self.job.relay_follows
        for seconds, victim in self.job.failures:
            self.clock.after(seconds, partial(self._fail_in_round if aimed else self._fail, victim))
            if self.machines is not None and self.job.relay_follows:
                self.clock.after(max(0.0, seconds - 0.3), self.machines.mute)
        for seconds, number in self.job.relay_losses:
            self.clock.after(seconds, partial(self._lose_relay, number))
        for seconds in self.job.arrivals:
            self.clock.after(seconds, self._arrive)
        heal = self.clock.now + 4 * self.job.chaos
        self.clock.run(heal, self.finished)
        self.heal()
        if not self.clock.run(self.clock.now + LIMIT, self.finished):
            raise Hang(f"{self.describe()}\n{self.state()}")
        self.clock.run(self.clock.now + 12.0)
        self.check_rest()
        self.answers.check(self)

    def _interfere(self, port: Port, head: bytes) -> None:
        """Now and then, pause the sender of a message, or change the epoch."""
        now, rng = self.clock.now, self.rng
        if self.healed:
            return
        if now >= self._next_pause and rng.random() < self._pause_rate:
            port.pause(seconds := rng.uniform(1.0, 7.0))
            self._next_pause = now + seconds + 3.0
        if now >= self._next_epoch and (b"Fetch" in head or b"Reported" in head):
            self._next_epoch = now + 0.2
            if rng.random() < (0.4 if b"Fetch" in head else 0.1):
                self.coordinator.force_epoch(port)
        elif self.job.faults == "epochs" and now >= self._next_epoch and rng.random() < 0.05:
            self._next_epoch = now + 0.1
            self.coordinator.force_epoch(port)

    def _kill_in_round(self, rank: int, tries: int = 200) -> None:
        """Kill a worker when an open round has its push."""
        rounds = (slot.open for port in self.servers for slot in port.engine.state.slots.values())
        if not tries or any(r and (rank in r.contributed or rank in r.parked) for r in rounds):
            self._kill(rank, 0.05)
        else:
            self.clock.after(0.01, partial(self._kill_in_round, rank, tries - 1))

    def _fail_in_round(self, place: int) -> None:
        """Kill a server when some readers have a sum that another one lacks."""
        delay = self.rng.uniform(0.02, 0.3)
        self.servers[place].doom = lambda: self.clock.after(delay, partial(self._fail, place))

    def _kill(self, rank: int, notice: float = 3.0) -> None:
        """A worker dies; the coordinator notices after a while."""
        if self.ranks[rank].ended:
            return
        self.ranks[rank].kill()
        self.oracle.killed.add(rank)
        self.clock.after(self.rng.uniform(0.05, notice), lambda: self.coordinator.evict(rank))

    def _lose_in_turn(self, rank: int) -> None:
        """A worker dies and, as soon as others keep the running values that it has read, a server
        does."""
        cores = [each.port.core for each in self.ranks if not each.killed]
        informed = all(core.plan and len(core.table) >= len(self.job.early) for core in cores)
        if self.finished():
            return
        if informed and not self.ranks[rank].killed:
            self._kill(rank)
        elif informed and all(
            core.plan and rank not in core.plan.members and not core._backups._wanted
            for core in cores
        ):
            self._fail(0)
            return
        self.clock.after(0.001, partial(self._lose_in_turn, rank))

    def _fail(self, place: int) -> None:
        """A server dies; the coordinator notices after a while."""
        if self.finished() and self.servers[place]._starved is None:
            return
        self.servers[place].kill()
        noticed = self.rng.uniform(0.05, 3.0)
        self.clock.after(noticed, lambda: self.coordinator.lose_server(place))
        if self.machines is not None and self.job.relay_follows:
            latest = self.clock.now + noticed + 1.0
            for machine in range(len(self.job.machines)):
                self.clock.after(noticed, partial(self._lose_relay_at_worst, machine, latest))

    def _lose_relay(self, number: int) -> None:
        """A relay dies, and the launcher starts another one."""
        last = None if self.machines is None else self.machines.processes[number][-1]
        if last is None or last.inside.killed or self.finished():
            return
        last.kill()
        self.clock.after(
            self.rng.uniform(0.05, 3.0), lambda: self.coordinator.replace_relay(number)
        )

    def _lose_relay_at_worst(self, number: int, latest: float) -> None:
        """At the moment when a server knows from the relay of a sum that its ranks lack."""
        last = None if self.machines is None else self.machines.processes[number][-1]
        if last is None or last.is_needed or self.clock.now >= latest:
            self._lose_relay(number)
        else:
            self.clock.after(0.001, partial(self._lose_relay_at_worst, number, latest))

    def _arrive(self) -> None:
        """One more server."""
        place = len(self.servers)
        self.servers.append(self._server(place))
        self.coordinator.add_server(self.servers[place], place)

    def finished(self) -> bool:
        """Whether every rank's program has ended."""
        return all(rank.ended for rank in self.ranks)

    def heal(self) -> None:
        """End all faults."""
        self.healed = True
        self.network.heal()

    def _lanes(self) -> dict[str, Any]:
        """Every connection that bytes are sent on, by a name for errors."""
        lanes: dict[str, Any] = {}
        alive = [(i, port) for i, port in enumerate(self.servers) if not port.killed]
        relays = [] if self.machines is None else self.machines.members(self.coordinator.plan)
        alive += [(100 + i, port) for i, port in enumerate(relays) if isinstance(port, ServerPort)]
        for index, port in alive:
            for rank, down in port.engine.links.queue.lanes.items():
                lanes[f"server {index} to rank {rank}"] = down
        above = [port for port in relays if isinstance(port, WorkerPort)]
        for worker in [worker for worker in (*self.workers, *above) if not worker.killed]:
            for index, up in worker.core.links.queue.lanes.items():
                lanes[f"rank {worker.core.rank} to server {index}"] = up
        return lanes

    def _reset_links(self) -> None:
        """Break a connection now and then, even an idle one."""
        every = self.rng.choice((float("inf"), 4.0, 0.7))
        if every == float("inf") or self.job.faults != "all":
            return

        def reset() -> None:
            if self.healed:
                return
            worker = self.rng.choice(self.workers)
            if worker.sockets:
                self.rng.choice(worker.sockets).cut()
            self.clock.after(self.rng.expovariate(1 / every), reset)

        self.clock.after(self.rng.expovariate(1 / every), reset)

    # -- after the run -------------------------------------------------------------------------

    def check_rest(self) -> None:
        """Nothing is left: rounds, parked bytes, queued frames; every lane can send again."""
        relays = [] if self.machines is None else self.machines.members(self.coordinator.plan)
        everyone = (*self.servers, *(port for port in relays if isinstance(port, ServerPort)))
        for index, port in [(i, port) for i, port in enumerate(everyone) if not port.killed]:
            engine = port.engine
            for slot in engine.state.slots.values():
                policy = slot.unit.policy
                if policy.kind != "sum" and policy.root in self.coordinator.gone:
                    continue  # its readers have been told, and ask no more
                if slot.done is not None or slot.open is not None:
                    raise Hang(f"server {index} keeps {slot.key}.{slot.index} v{slot.base}")
            if engine._rounds.parking.used or engine._backlog.messages:
                raise Hang(f"server {index}: {engine._rounds.parking.used} parked bytes are left")
        for rank in self.ranks:
            core = rank.port.core
            if rank.killed or core.plan is None:
                continue
            if not core.is_drained() or core.operations.waiting():
                raise Hang(f"rank {core.rank} is not settled")

        for name, one in self._lanes().items():
            self._check_lane(name, one)

    def _check_lane(self, name: str, lane: Any) -> None:
        """Every frame has returned its credit (F1)."""
        if lane.heap:
            raise Hang(f"{name}: {len(lane.heap)} frames wait")
        if not lane.sent == lane.seen < lane.skew_limit:
            raise Hang(f"{name}: sent {lane.sent}, seen {lane.seen}, may go to {lane.skew_limit}")

    def describe(self) -> str:
        """Every option of the run."""
        return f"{self.job}\n{self.faults}"

    def state(self) -> str:
        """Who waits for what."""
        lines = [f"t={self.clock.now:.3f}"]
        for rank in self.ranks:
            lines += report.worker(rank.port.core, f"ended={rank.ended} at {rank.where}")
        for index, port in enumerate(self.servers):
            lines += report.server(index, port.engine)
        for *_, relay in [] if self.machines is None else self.machines.processes:
            lines += report.server(relay.incarnation, relay.inside.engine)
            lines += report.worker(relay.above.core, "relay")
        return "\n".join(lines)


def run(job: Job, core: type[Core] = ConfirmingCore, engine: type[Engine] = Engine) -> Cluster:
    """Run a job; the error of a failed run carries every option."""
    cluster = Cluster(job, core, engine)
    try:
        cluster.run()
    except AssertionError:
        raise
    except Exception as error:
        raise RuntimeError(f"{error!r} escaped\n{cluster.describe()}") from error
    return cluster
