"""Takes a job of stand-ins through the events of its life, and measures each of them."""

from __future__ import annotations

import random
import uuid
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from benchmarks.cluster import messages
from benchmarks.cluster.messages import GPUS
from benchmarks.cluster.networks import Network, Terms
from benchmarks.cluster.stand_ins import (
    Launcher,
    Member,
    Server,
    SharedState,
    StandIn,
    Worker,
    find_port,
)
from benchmarks.harness.errors import Failed
from gradsum.proto import control
from gradsum.proto.limits import MAX_LISTED, PROTOCOL
from gradsum.proto.plans import PlanMessage

Kind = Literal["run", "spot", "relays"]
"""Stock DDP under ``gradsum run``, an elastic job with ``--failover``, or that with relays."""

KINDS: Final[tuple[Kind, ...]] = ("run", "spot", "relays")
START_SPREAD: Final = 3.0  # seconds within which the processes of one role start
CALL_SPREAD: Final = 0.2  # seconds within which all ranks make a call
_HOST: Final = "launcher0"


class Cost(NamedTuple):
    """What an event has cost the coordinator, including the heartbeats of its duration."""

    seconds: float
    cpu_seconds: float
    nbytes: int
    plans: int


def choose_terms(kind: Kind, machines: int) -> Terms:
    """Return the options with which a launcher starts the job's coordinator."""
    workers = machines * GPUS
    if kind == "run":
        return Terms(workers, workers)
    return Terms(workers, 1, (machines // 2 + 1) * GPUS, _HOST)


class Cluster:
    """The machines of one job. The steady state is measured for ``quiet`` seconds."""

    def __init__(
        self,
        network: Network,
        kind: Kind,
        machines: int,
        layers: int = messages.LAYERS,
        quiet: float = 10.0,
    ) -> None:
        self._network, self._kind, self._machines = network, kind, machines
        self._layers, self._quiet = layers, quiet
        report = control.MemberReport(loops=True, leaves=False, node=GPUS)
        if kind == "run":
            report = control.MemberReport(loops=False, timeout=1800.0, extends_lease=True)
        self._shared = SharedState(report)
        self._random = random.Random(0)
        self._members: list[Member] = []

    def measure_events(self) -> Iterator[tuple[str, Cost]]:
        """Run the job, and yield the cost of each event. Raise if a healthy member fails."""
        events = {"start": self._start}
        if self._kind != "relays":
            events["route"] = self._choose_route
        events |= {"buckets": self._declare_buckets, "steady": self._train, "gather": self._gather}
        events |= {"drift": self._compare_weights, "status": self._check_status}
        if self._kind != "run":
            events |= {"loss": self._lose_machine, "join": self._join_machine}
        for name, run_event in (events | {"end": self._end}).items():
            before = self._read_totals()
            run_event()
            differences: list[Any] = [
                b - a for a, b in zip(before, self._read_totals(), strict=True)
            ]
            yield name, Cost(*differences)

    def _read_totals(self) -> Cost:
        network, epochs = self._network, set[int]().union(*(m.epochs for m in self._members))
        return Cost(network.read_clock(), network.read_cpu_time(), network.nbytes, len(epochs))

    @property
    def _workers(self) -> list[Worker]:
        return [member for member in self._members if isinstance(member, Worker)]

    def _add_machine(self, number: int, first_rank: int) -> None:
        """Start a machine's launcher and daemons, and then its ranks, which import torch first."""
        name = f"{uuid.UUID(int=self._random.getrandbits(128))}:4026531840"
        host, launcher, now = f"host{number}", f"launcher{number}", self._network.read_clock()
        terms = choose_terms(self._kind, self._machines)
        if terms.launcher:
            sizes = terms.workers, terms.min_workers, terms.workers
            report = control.LauncherReport(
                launcher, host, "llama", "command", ("host0:7700",), sizes, GPUS, first_rank
            )._replace(place=min(number, MAX_LISTED), address=f"{host}:7700", follows=_HOST)
            self._network.connect(Launcher(name, report._replace(hosts=launcher == _HOST)))
        common = control.Hello(PROTOCOL, "", "llama", None, None, host, 0, 0, "", "", b"")
        common = common._replace(home=name, launcher=launcher, machine=name, memory=1 << 40)
        for index in range(GPUS):
            worker = common._replace(role="worker", rank=first_rank + index, world=terms.workers)
            worker = worker._replace(node_rank=index, node_size=GPUS, local="relay")
            for hello in (
                common._replace(role="server", job="", launcher=""),
                common._replace(role="relay", rank=index, world=GPUS),
                worker._replace(auto_relay=True),
            ):
                delay = START_SPREAD * (self._random.random() + (hello.role == "worker"))
                self._network.call_at(now + delay, partial(self._add_member, hello, number, index))

    def _add_member(self, hello: control.Hello, machine: int, index: int) -> None:
        hello, now = hello._replace(pid=self._random.getrandbits(22)), self._network.read_clock()
        if hello.role == "worker":
            self._members.append(Worker(hello, self._shared, now))
        else:
            address, port = f"tcp://192.0.2.{machine + 1}", find_port(hello.role, index)
            hello = hello._replace(data=f"{address}:{port}", control=f"{address}:{port + 1}")
            self._members.append(Server(hello, self._shared, now))
        self._network.connect(self._members[-1])

    def _call(self, workers: Sequence[Worker], call: Callable[[Worker, float], None]) -> None:
        """Let the ranks make a call at slightly different times, and wait for any answers."""
        network, late = self._network, set(workers)

        def begin(worker: Worker) -> None:
            late.remove(worker)
            call(worker, network.read_clock())
            network.flush(worker)

        for worker in workers:
            delay = CALL_SPREAD * self._random.random()
            network.call_at(network.read_clock() + delay, partial(begin, worker))
        network.run_until(lambda: not (late or any(w.is_waiting for w in workers)), "the answers")

    def _wait_for_plan(self, is_wanted: Callable[[PlanMessage], object], what: str) -> None:
        def is_done() -> bool:
            plans = {id(worker.plan): worker.plan for worker in self._workers}
            return bool(plans) and all(plan and is_wanted(plan) for plan in plans.values())

        self._network.run_until(is_done, f"a plan {what}")

    def _wait_for_machines(self, machines: int) -> None:
        def is_balanced(plan: PlanMessage) -> bool:
            servers = sum(server.weight > 0 for server in plan.servers)
            return len(plan.members) == servers == machines * GPUS and not plan.lost

        self._wait_for_plan(is_balanced, f"that is balanced among {machines} machines")

    def _declare(self, worker: Worker, now: float) -> None:
        if self._kind == "run":
            worker.ask(messages.declare_buckets(self._layers, worker.gpu, self._machines), now)
        else:
            gpu = worker.gpu if self._kind == "spot" else None
            worker.ask(messages.declare_units(self._layers, gpu, self._machines), now)

    # -- the events ----------------------------------------------------------------------------

    def _start(self) -> None:
        for number in range(self._machines):
            self._add_machine(number, number * GPUS)
        self._wait_for_machines(self._machines)

    def _choose_route(self) -> None:
        self._call(self._workers, lambda rank, now: rank.ask([control.ChooseRoute(0, True)], now))
        self._wait_for_plan(lambda plan: plan.direct, "without relays")

    def _declare_buckets(self) -> None:
        self._call(self._workers, self._declare)
        table, members = self._shared.table, self._members
        self._network.run_until(lambda: all(m.tensors == len(table) for m in members), "the table")

    def _train(self) -> None:
        self._shared.training_since = self._network.read_clock()
        self._network.run_for(self._quiet)

    def _gather(self, tag: str = "addresses", size: int = 64) -> None:
        values = {rank: self._random.randbytes(size) for rank in range(self._machines * GPUS)}

        def contribute(worker: Worker, now: float) -> None:
            worker.ask([control.Gather(0, tag, 1, values[worker.protocol.hello.rank or 0])], now)

        self._call(self._workers, contribute)
        if any(worker.result != values for worker in self._workers):
            raise Failed(f"the gather {tag!r} has returned wrong values")

    def _compare_weights(self) -> None:
        report = messages.describe_weights(self._layers)
        self._call(self._workers, lambda worker, now: worker.outbox.append(report))
        self._gather("barrier", 1)  # the report has no answer

    def _check_status(self) -> None:
        command = StandIn()
        command.outbox.append(control.StatusQuery(1))
        self._network.connect(command)
        self._network.run_until(lambda: command.reply, "the status")
        counts = [len(command.reply.status[role]) for role in ("members", "servers", "relays")]
        if counts != [self._machines * GPUS] * 3:
            raise Failed(f"the status lists {counts} workers, servers and relays")

    def _lose_machine(self) -> None:
        name = max(self._workers, key=lambda worker: worker.protocol.hello.rank or 0).machine
        self._network.silence(name)
        self._shared.lost[name] = self._network.read_clock()
        self._members = [member for member in self._members if member.machine != name]
        self._wait_for_machines(self._machines - 1)

    def _join_machine(self) -> None:
        self._add_machine(self._machines, (self._machines - 1) * GPUS)

        def count_welcomed() -> int:
            return sum(worker.protocol.welcome is not None for worker in self._workers)

        self._network.run_until(lambda: count_welcomed() == self._machines * GPUS, "the new ranks")
        new = self._workers[-GPUS:]
        self._call(new, self._declare)
        self._call(new, lambda worker, now: worker.protocol.enter(now))
        self._wait_for_machines(self._machines)

    def _end(self) -> None:
        workers = self._workers
        self._call(workers, lambda worker, now: worker.protocol.leave(now))
        daemons = [member for member in self._members if isinstance(member, Server)]
        self._network.run_until(lambda: all(each.protocol.over for each in daemons), "the end")
