"""The simulated processes: the real cores, connections and encodings, on simulated sockets."""

from __future__ import annotations

from dataclasses import replace

from gradsum.proto.control import Welcome
from gradsum.server.network.workers import Workers
from gradsum.server.protocol import events as serving
from gradsum.settings_table import Settings
from gradsum.worker.network.server_connections import ServerConnections
from gradsum.worker.protocol import events as working
from tests.sim.sockets import Dialer, Memory, Router

JOB = "sim"
SETTINGS = Settings()


class Strict:
    """A log that raises the bugs which a real server would survive."""

    def log(self, *words):
        return False

    def bug(self, what, error):
        raise error


class Port:
    """A thread: it flushes after a batch of events, and wakes up at its deadline."""

    def __init__(self, clock, network, rng, fetch):
        self.clock = clock
        self.network = network
        self.rng = rng
        self.fetch = fetch
        self.killed = False
        self.sockets = []
        self._flushing = False
        self._alarm = float("inf")

    def soon(self):
        """Schedule a flush; several events may share one."""
        if not self._flushing:
            self._flushing = True
            self.clock.after(self.rng.choice((0.0, 0.0, 0.0005, 0.003)), self._flush)

    def _flush(self):
        self._flushing = False
        if not self.killed and (due := self.flush()) < self._alarm:
            self._alarm = due
            self.clock.at(due, self._wake)

    def _wake(self):
        if self.clock.now >= self._alarm:
            self._alarm = float("inf")
            self._flush()

    def flush(self):
        """Send what is pending, and return the next deadline."""
        raise NotImplementedError

    def kill(self):
        """End the process. What it has sent may still arrive."""
        self.killed = True
        for socket in list(self.sockets):
            socket.cut()

    def check_fault(self, error):
        """Correct peers break no rule, so a reset must not hide a bug."""
        if error is not None and not any(
            t in str(error) for t in ("acknowledged for", "unknown after")
        ):
            raise AssertionError(f"a correct peer was disconnected: {error}")


class ServerPort(Port):
    """One shard (mirrors server/network/shard.py). shares: workers read sums in its memory."""

    def __init__(self, engine, incarnation, pool, shares, **common):
        super().__init__(**common)
        self.engine = engine
        self.incarnation = incarnation
        self.data, self.control = Router(self), Router(self)
        memory = Memory(self.network, shares, pool.lay)
        self.workers = Workers(
            self.data,
            self.control,
            memory,
            engine,
            lambda event, now: self.step(event),
            keys=self.network.sealed,
            encrypt=True,
        )
        self.workers._limited = Strict()
        self.network.hosts[str(incarnation)] = self

    @property
    def table(self):
        return self.engine.table

    def poll(self, router):
        """Process the messages of a socket."""
        (self.workers.receive_data if router is self.data else self.workers.receive_control)(
            self.clock.now
        )

    def step(self, event):
        """Give the engine an event and carry out its actions."""
        if not self.killed:
            for action in self.engine.step(event, self.clock.now):
                self.carry_out(action)
            self.soon()

    def carry_out(self, action):
        if isinstance(action, serving.Disconnect):
            self.check_fault(action.error)
            self.workers.send_records(action.rank, action.records, self.clock.now)
            self.workers.disconnect(action.rank, self.clock.now, action.error)
        else:
            self.fetch(self, action.start)

    def send_frame(self, frame):
        self.workers.send_frame(frame, self.clock.now)

    def flush(self):
        for frame in self.engine.transmit(self.clock.now):
            self.send_frame(frame)
        for rank, records in self.engine.drain(self.clock.now).items():
            self.workers.send_records(rank, records, self.clock.now)
        return self.engine.next_deadline()


class WorkerPort(Port):
    """One worker (mirrors worker/network/server_io.py). placed: servers read its memory."""

    def __init__(self, core, incarnation, token, placed, **common):
        super().__init__(**common)
        self.core = core
        self.done = lambda op, error: None
        self.servers = ServerConnections(
            core,
            Welcome("c", core.rank, 0, incarnation, token, 0.5, 10.0),
            replace(SETTINGS, connections=self.rng.choice((1, 1, 2, 3))),
            Dialer(self),
            Memory(self.network, placed, lambda payload: payload.toreadonly),
            lambda event, now: self.step(event),
        )

    @property
    def table(self):
        return self.core.table

    def poll(self, socket):
        """Process the messages of a socket."""
        self.servers.turn({socket}, self.clock.now)
        self.soon()

    def step(self, event):
        """Give the core an event and carry out its actions."""
        if not self.killed:
            for action in self.core.step(event, self.clock.now):
                self.carry_out(action)
            self.soon()

    def carry_out(self, action):
        match action:
            case working.Deliver():
                action.sink.write(action.offset, action.payload, action.members, action.exponent)
            case working.Complete():
                self.done(action.op, None)
            case working.Fail():
                self.done(action.op, action.error)
            case working.Reconnect():
                self.check_fault(action.error)
                self.servers.reconnect(action, self.clock.now)
            case working.FetchPlan():
                self.fetch(self, action.start)

    def flush(self):
        self.servers.turn((), self.clock.now)
        return self.servers.flush(self.clock.now)
