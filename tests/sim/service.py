"""The real coordinator, servers and worker sessions on the simulated network.

Only the event loops are mirrored. A control connection is ordered and encoded, and loses what is
in flight when the coordinator restarts from its journal.
"""

import itertools
import math
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from unittest.mock import patch

from gradsum.proto.control import CONTROL, Abort, Probed
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.journal.encoding import HEAD, frame, read
from gradsum.scheduler.coordinator.members import events
from gradsum.scheduler.coordinator.members.durable_state import DurableState
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.server.protocol.coordinator_protocol import ServerProtocol
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Reset
from gradsum.server.reduce.adder import Adder
from gradsum.worker.network import coordinator_handler, job_state, step_gate, watchdog
from gradsum.worker.network.io_thread import IOThread
from gradsum.worker.network.server_io import ServerIO
from gradsum.worker.protocol import handle
from gradsum.worker.session import drain, fence_points, gathers, lifetime, reports, session, sums
from gradsum.worker.session.activity import ActivityMonitor
from tests.scheduler.driver import hello
from tests.sim import threads
from tests.sim.network import Stream
from tests.sim.pool import Pool
from tests.sim.ports import Port, ServerPort
from tests.sim.sockets import Dialer, Memory


class Idle:
    """Stands in for a part that has no effect on the protocol."""

    def __getattr__(self, name):
        return lambda *arguments, **keywords: None


class CoordinatorPort:
    """The coordinator's process (mirrors scheduler/coordinator/daemon.py)."""

    def __init__(self, config, clock):
        self.config, self.clock = config, clock
        self.links = {}
        self.log, self.outcomes = [], []
        self.gets_backlog = False  # members queue their messages during an outage, as ZeroMQ does
        self.is_cut = lambda machine: False  # messages between it and this machine are lost
        self.machines = {}  # by routing ID
        self._journal = HEAD
        self._tokens = itertools.count()
        self._alarm = None
        self._start()

    def _start(self):
        self._durable = DurableState()
        for record in read(self._journal).records:
            self._durable.apply(record)
        self.core = CoordinatorCore(self.config, "c", lambda: b"%016d" % next(self._tokens))
        self.core.resume(self._durable, self.clock.now)
        self._set_alarm()

    def restart(self, downtime):
        if self.core is not None:
            self.core, self.links = None, {}
            self.log.append(f"{self.clock.now:.2f} the coordinator is killed")
            self.clock.after(downtime, self._start)

    def close_cut_links(self):
        """Close the connections that are cut, as TCP does in the end."""
        for peer in [peer for peer in self.links if self.is_cut(self.machines[peer])]:
            del self.links[peer]
            self.step(events.Disconnected(peer))

    def step(self, event):
        if (named := self.core.preview_registration(event)) is not None:
            self._journal += frame([named])
            self._durable.apply(named)
        for action in self.core.step(event, self.clock.now):
            match action:
                case events.WriteRecord(record):
                    self._journal += frame([record])
                case events.Send(peer, message) if peer in self.links:
                    self.links[peer].send(bytes(CONTROL.encode(message)), None)
                case events.Log():
                    self.log.append(f"{self.clock.now:.2f} {action.text}")
                case events.JobOver():
                    self.outcomes.append(action.outcome)
        self._set_alarm()

    def _set_alarm(self):
        if (due := self.core.next_deadline()) not in (None, self._alarm):
            self._alarm = due
            self.clock.at(due, self._tick)

    def _tick(self):
        if self.core is not None and (self.core.next_deadline() or math.inf) <= self.clock.now:
            self.step(events.Tick())


class Link:
    """A member's connection to the coordinator, which reconnects under a new routing ID."""

    def __init__(self, coordinator, network, receive):
        self._coordinator, self._network, self._receive = coordinator, network, receive
        self._peer = self._up = None
        self._backlog = []
        self.machine = ""

    def send(self, outbox):
        messages = [*self._backlog, *outbox]
        outbox.clear()
        self._backlog = []
        if self._coordinator.core is None:
            if self._coordinator.gets_backlog:
                self._backlog = messages
        elif messages and not self._coordinator.is_cut(self.machine):
            if self._peer not in self._coordinator.links:
                self._connect()
            for message in messages:
                self._up.send(bytes(CONTROL.encode(message)), None)

    def close(self):
        if self._up is not None:
            self._up.send(b"", None)

    def _connect(self):
        coordinator = self._coordinator
        peer = self._peer = b"peer%d" % next(self._network.routes)

        def up(data, _):
            if peer in coordinator.links and not coordinator.is_cut(self.machine):
                closed = events.Disconnected(peer)
                coordinator.step(events.Received(peer, CONTROL.decode(data)) if data else closed)

        def down(data, _):
            if peer in coordinator.links and not coordinator.is_cut(self.machine):
                self._receive(CONTROL.decode(data))

        coordinator.machines[peer] = self.machine
        self._up = Stream(self._network, "control", up, None, Counter())
        coordinator.links[peer] = Stream(self._network, "control", down, None, Counter())


class Server(ServerPort):
    """A shard that registers with the coordinator, and gets its plans from there."""

    def __init__(self, index, coordinator, machine="", **common):
        engine = Engine(bounds=Bounds(None), park_bytes=1 << 20, adder=Adder())
        super().__init__(engine, index, Pool(live=False), False, fetch=self._fetch, **common)
        self.machine = machine
        address = f"tcp://{machine}:{5000 + index}" if machine else hello("server", index).data
        self.network.hosts[address] = self
        greeting = hello("server", index, data=address, control=address, host=machine or "host")
        greeting = greeting._replace(machine=machine)
        self._protocol = ServerProtocol(
            greeting, "coordinator", 30.0, False, self.clock.now, start=300.0
        )
        self._is_cut = lambda: coordinator.is_cut(machine)
        self._link = Link(coordinator, self.network, self._receive)
        self._link.machine = machine
        self.soon()

    def _is_due_to_cut(self, error):
        """A server that is cut off cannot fetch a tensor, so its backlog ends the generation."""
        return self._is_cut() and "still unknown to this server" in str(error)

    def check_rules(self, error):
        if not self._is_due_to_cut(error):
            super().check_rules(error)

    def check_fault(self, error, history):
        if not self._is_due_to_cut(error):
            super().check_fault(error, history)

    def _fetch(self, port, start):
        self._protocol.fetch(start, self.clock.now)

    def _receive(self, message):
        if self.killed:
            return
        self._protocol.receive(message, self.engine.epoch, len(self.table), self.clock.now)
        self._apply_events()
        self.soon()

    def _apply_events(self):
        while self._protocol.events:
            if isinstance(event := self._protocol.events.pop(0), Reset):
                self.workers.disconnect_all(self.clock.now)
            self.step(event)

    def flush(self):
        protocol, table = self._protocol, self.table
        protocol.record_activity(self.workers.heard)
        info = protocol.describe_activity(self.clock.now) | self.engine.describe_departures()
        protocol.tick(self.clock.now, self.engine.epoch, len(table), table.digest, info)
        self._apply_events()
        self._link.send(protocol.outbox)
        return min(super().flush(), protocol.next_deadline())


class IOPort(Port):
    """The I/O thread of a Session (mirrors worker/network/io_thread.py)."""

    def __init__(self, settings, job, protocol, coordinator, **common):
        super().__init__(fetch=None, **common)
        self._job, self._protocol = job, protocol
        protocol.hello = protocol.hello._replace(pid=next(self.network.routes), pulse=b"")
        dialer, memory = Dialer(self), Memory(self.network, False, None)
        dialer.poller = SimpleNamespace(**vars(dialer.poller), finish_writes=lambda: True)
        memory.allocate = lambda nbytes: memoryview(bytearray(nbytes))
        self.completions = done = Idle()
        done.complete = lambda op: job.finish(op.handle)
        self.server_io = ServerIO(settings, dialer, memory, protocol, job, done, Idle(), None)
        dog = watchdog.Watchdog(settings.stall_warning, Idle(), self.server_io, protocol, job)
        self._handler = coordinator_handler.CoordinatorHandler(
            protocol,
            job,
            self.server_io,
            dog,
            lambda now: None,
            settings.start_timeout,
            start_probe=self._probe,
        )
        self._link = Link(coordinator, self.network, self._receive)
        self._watches = []

    @property
    def core(self):
        return self.server_io.core

    relayed = IOThread.relayed

    def move_to(self, machine):
        """Run on a named machine. A probe succeeds at once, unless a firewall is in its way."""
        self.machine = self._link.machine = machine
        self._protocol.hello = self._protocol.hello._replace(host=machine, machine=machine)

    def _probe(self, order, now):
        is_blocked = self.network.blocks(self, self.network.hosts[order.server.data])
        self._protocol.outbox.append(Probed(order.token, 0.0 if is_blocked else 1e8))

    def post(self, work):
        if not self.killed:
            work(self.clock.now)
            self.soon()

    def resume(self, seconds):
        self._protocol.discount_pause(seconds)
        self.server_io.servers.discount_pause(seconds)
        super().resume(seconds)

    def start(self):
        self.post(self._protocol.start)

    def submit(self, op):
        self._job.handles.add(op.handle)
        self.post(lambda now: self.server_io.submit(op, now))

    def reach_fence(self):
        self.post(lambda now: self._handler.reach_fence())

    def watch(self, condition, future):
        self.post(lambda now: self._watches.append((condition, future)))

    def abort(self, message, now):
        self._protocol.outbox.append(Abort(message))

    def poll(self, socket):
        self.post(lambda now: self.server_io.turn({socket}, now))

    def _receive(self, message):
        client = SimpleNamespace(receive=lambda: [message])
        self.post(lambda now: self._handler.receive(client, now))

    def flush(self):
        now, servers = self.clock.now, self.server_io.servers
        self.server_io.turn((), now)
        self._handler.tick(now)
        self._handler.check_stall(now)
        self._link.send(self._protocol.outbox)
        for condition, future in self._watches:
            if not future.done() and self.core is not None and condition(self.core):
                future.resolve(None)
        due = min(self._handler.next_deadline(), servers.flush(now) if servers else math.inf)
        return max(due, now + 0.001)

    def stop(self):
        if not self.killed:
            self.flush()
            self.kill()

    def kill(self):
        if not self.killed:
            super().kill()
            self._link.close()

    def join(self, timeout):
        pass


@contextmanager
def simulate_sessions(coordinator, **common):
    """Make each new Session use the virtual clock and the simulated network."""
    replacements = {
        "time": SimpleNamespace(
            monotonic=lambda: common["clock"].now, sleep=threads.sleep, thread_time=float
        ),
        "threading": SimpleNamespace(**vars(threading) | {"Event": threads.Event}),
        "machine_limits": SimpleNamespace(load=float, resident=int),
        "log": Idle(),
        "_LOG": SimpleNamespace(isEnabledFor=bool, info=str),
        "IOThread": lambda *parts: IOPort(*parts[:3], coordinator, **common),
    }
    with ExitStack() as stack:
        parts = session, lifetime, sums, gathers, fence_points, reports, drain
        for module in (*parts, job_state, step_gate, handle, coordinator_handler, watchdog):
            for name in replacements.keys() & vars(module).keys():
                stack.enter_context(patch.object(module, name, replacements[name]))
        stack.enter_context(patch.object(ActivityMonitor, "start"))  # it would watch this process
        yield
