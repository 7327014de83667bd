"""Stand-ins for the processes of a job. No I/O.

They run the real protocols, with their retries and timeouts, but hold no tensors. A rank reaches
each fence at once.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from benchmarks.cluster.messages import GPUS, LINK_RATE, describe_counters
from gradsum.errors import GradsumError
from gradsum.proto import control, plans
from gradsum.scheduler.plan.table import Table, parse_spec
from gradsum.server.protocol.coordinator_protocol import ServerProtocol
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.protocol.handle import Future

STEP_SECONDS: Final = 2.0
CONNECT_TIMEOUT: Final = 30.0
SUSPECT: Final = 2.0  # seconds after which a sender reports a silent server
REPORT_INTERVAL: Final = 0.5  # of a launcher


@dataclass
class SharedState:
    """What all stand-ins know. One copy serves them all."""

    report: control.MemberReport  # of a worker
    table: Table = field(default_factory=Table)
    training_since: float = math.inf
    lost: dict[str, float] = field(default_factory=dict)  # when each machine has vanished
    probes: dict[str, list[float]] = field(default_factory=dict)  # their ends, by machine


class StandIn:
    """A process with a connection to the coordinator. This base class sends only its ``outbox``."""

    def __init__(self, machine: str = "") -> None:
        self.machine, self.role = machine, ""
        self.outbox: list[Any] = []
        self.reply: Any = None

    def next_deadline(self) -> float:
        """Return when ``tick`` is due."""
        return math.inf

    def tick(self, now: float) -> None:
        """Queue the messages that are due."""

    def receive(self, message: Any, now: float) -> None:
        """Handle a message of the coordinator. Raise the error that would end the process."""
        self.reply = message


class Launcher(StandIn):
    """A launcher with ``--failover``."""

    def __init__(self, machine: str, report: control.LauncherReport) -> None:
        super().__init__(machine)
        self._report, self._due = report, 0.0

    def next_deadline(self) -> float:
        return self._due

    def tick(self, now: float) -> None:
        self._due = now + REPORT_INTERVAL
        self.outbox.append(self._report)

    def receive(self, message: Any, now: float) -> None:
        self._report = self._report._replace(run=message.run)
        if message.joined is not None:
            host = self._report.follows
            self._report = self._report._replace(has_trained=True, trained_under=host)


class Member(StandIn):
    """A worker, server or relay. ``epochs`` has the versions of all plans that it has received."""

    def __init__(self, protocol: WorkerProtocol | ServerProtocol, shared: SharedState) -> None:
        super().__init__(protocol.hello.machine)
        self.role, self.outbox = protocol.hello.role, protocol.outbox
        self.plan: plans.PlanMessage | None = None
        self.epochs: set[int] = set()
        self.tensors = 0
        self._shared = shared
        self._servers: dict[str, int] = {}  # to which it sends, by their machine

    def _extend_table(self, page: control.TableMessage) -> None:
        table = self._shared.table
        if page.start <= self.tensors:
            table.extend(len(table), map(parse_spec, page.specs[len(table) - page.start :]))
            self.tensors = max(self.tensors, page.start + len(page.specs))

    def _adopt(self, plan: plans.PlanMessage, index: int) -> None:
        self.plan, self._servers = plan, {}
        self.epochs.add(plan.epoch)
        if self.role == ("worker" if plan.direct else "relay"):
            lost, port = {number for number, *_ in plan.lost}, str(find_port("server", index))
            pool = [server for server in plan.servers if server.data.endswith(port)]
            self._servers = {it.machine: it.number for it in pool if it.number not in lost}

    def _count_steps(self, now: float) -> int:
        return int(max(0.0, now - self._shared.training_since) / STEP_SECONDS)

    def _describe(self, now: float, report: control.MemberReport) -> dict[str, Any]:
        """Return the arguments of a heartbeat."""
        servers, step = tuple(self._servers.values()), self._count_steps(now)
        silent = {
            self._servers[machine]: now - since
            for machine, since in self._shared.lost.items()
            if machine in self._servers and now - since > SUSPECT
        }
        if servers:
            report = report._replace(servers=servers, silent=silent)
        return {
            "table": self.tensors,
            "digest": self._shared.table.digest_at(self.tensors),
            "info": describe_counters(self.role, step, step * STEP_SECONDS, servers),
            "report": report,
        }


class Server(Member):
    """A server or a relay shard."""

    def __init__(self, hello: control.Hello, shared: SharedState, now: float) -> None:
        self.protocol = ServerProtocol(hello, "coordinator", CONNECT_TIMEOUT, True, now)
        super().__init__(self.protocol, shared)
        self._epoch = 0

    def next_deadline(self) -> float:
        return self.protocol.next_deadline()

    def tick(self, now: float) -> None:
        self.protocol.tick(now, self._epoch, **self._describe(now, control.EMPTY_REPORT))

    def receive(self, message: Any, now: float) -> None:
        if isinstance(message, control.TableMessage):
            self._extend_table(message)
        elif isinstance(message, plans.PlanMessage):
            self._adopt(message, self.protocol.hello.rank or 0)
            self._epoch = message.epoch if message.tokens else 0  # else it stands by
            if self._epoch:
                self.outbox.append(plans.PlanAck(message.epoch))
        elif isinstance(message, control.Refusal):
            raise GradsumError(f"a {self.role} was evicted: {message.message}")
        else:
            self.protocol.receive(message, self._epoch, self.tensors, now)


class Worker(Member):
    """A rank. ``result`` is the answer to its last request."""

    def __init__(self, hello: control.Hello, shared: SharedState, now: float) -> None:
        self.protocol = WorkerProtocol(hello, "coordinator", CONNECT_TIMEOUT)
        self.protocol.start(now)
        super().__init__(self.protocol, shared)
        self.gpu = hello.node_rank
        self.result: Any = None
        self.is_paused = False
        self._requests: deque[Any] = deque()  # the first one is open
        self._keys: list[int] = []
        self._step = self._fence = 0
        self._probe, self._probe_ends = b"", math.inf

    @property
    def is_waiting(self) -> bool:
        """Whether a request is unanswered."""
        return bool(self._requests)

    def ask(self, requests: Iterable[Any], now: float) -> None:
        """Send each request when the one before has been answered."""
        self._requests.extend(requests)
        if self._requests:
            self._future = Future("a request")
            self.protocol.ask(self._requests[0], self._future, now)

    def next_deadline(self) -> float:
        if self.protocol.gone:
            return math.inf
        return min(self.protocol.next_deadline(), self._probe_ends)

    def tick(self, now: float) -> None:
        if now >= self._probe_ends:
            self._probe_ends, flows = math.inf, len(self._shared.probes[self.machine])
            self.outbox.append(control.Probed(self._probe, LINK_RATE / flows))
        if not self.is_paused:
            self._step = max(self._step, self._count_steps(now))
        self.protocol.tick(now, self._step, idle=0.0, **self._describe(now, self._shared.report))

    def receive(self, message: Any, now: float) -> None:
        if isinstance(message, control.TableMessage):
            self._extend_table(message)
        elif isinstance(message, control.Probe):
            self._probe, self._probe_ends = message.token, now + message.seconds
            running = [end for end in self._shared.probes.get(self.machine, ()) if end > now]
            self._shared.probes[self.machine] = [*running, self._probe_ends]
        else:
            self.protocol.receive(message, self.tensors, self._fence, now)
        while self.protocol.events:
            self._apply(self.protocol.events.pop(0))
        if self._requests and self._future.done():
            self.result = self._future.wait(0.0)
            if isinstance(self._requests.popleft(), control.Register):
                self._keys += self.result
            self.ask((), now)

    def _apply(self, event: Any) -> None:
        match event:
            case GradsumError():
                raise event
            case plans.PlanMessage():
                self._adopt(event, self.gpu)
            case plans.Go(number, plan):
                self._adopt(plan, self.gpu)
                self.is_paused &= number < self._fence
            case plans.Fence(number, _, step) if number > self._fence:
                self._fence = number
                self.is_paused = step == plans.IMMEDIATE or step > self._step
                self.outbox.append(plans.FenceAck(number, self.is_paused, self._step))
                if self.is_paused:
                    self._step = max(self._step, step)
                    self.outbox.append(plans.AtFence(number, dict.fromkeys(self._keys, self._step)))
            case plans.Consume(number):
                self.outbox.append(plans.Consumed(number))


def find_port(role: str, index: int) -> int:
    """Return the data port that plans name for a daemon. Nothing connects to it."""
    return 40_000 + 2 * (index + GPUS * (role == "relay"))
