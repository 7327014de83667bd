"""The simulated processes: the real cores, connections and encodings, on simulated sockets."""

from __future__ import annotations

from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial

from gradsum.proto import kernels
from gradsum.proto.condensing import NOTHING, ZERO_ROWS
from gradsum.proto.control import Welcome
from gradsum.proto.data import KINDS, Frame
from gradsum.proto.handshake import read_terms
from gradsum.server.network.workers import Workers
from gradsum.server.protocol import events as serving
from gradsum.worker.network.server_connections import ServerConnections
from gradsum.worker.protocol import events as working
from tests.sim.sockets import Dialer, Memory, Router

JOB = "sim"
NO_PROGRESS = "no data has been acknowledged"


@contextmanager
def hide_extension():
    native, kernels.native = kernels.native, None
    try:
        yield
    finally:
        kernels.native = native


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
        self.muted = False  # it sends no sums
        self.busy = False
        self.sockets = []
        self._ready = []  # sockets that had events while it was busy
        self._flushing = False
        self._alarm = float("inf")

    def configure(self, incarnation, shares):
        """Return the settings of this process, whether it shares memory, and a context to run in.

        At the level ZERO_ROWS it runs without the C extension.
        """
        level, can_share = self.network.draw_process(incarnation)
        if level == ZERO_ROWS:
            for name in ("poll", "step", "flush"):
                setattr(self, name, hide_extension()(getattr(self, name)))
        settings = replace(self.network.settings, condense=level != NOTHING)
        context = hide_extension() if level == ZERO_ROWS else nullcontext()
        return settings, shares and can_share, context

    def receive(self, event, now):
        """Count a frame that came condensed, and process any event of a connection."""
        if isinstance(event, Frame) and event.saved:
            level = self.links.by_peer[event.peer].condensing
            self.network.condensed[KINDS[event.header.kind], level] += 1
        self.step(event)

    def notify(self, socket):
        """Process the events of a socket, or leave them until the end of a pause."""
        if self.busy:
            self._ready.append(socket)
        else:
            self.poll(socket)

    def pause(self, seconds):
        """Neither receive nor send for a while, like a thread that waits for the GIL."""
        self.busy = True
        self.network.incidents["pauses"] += 1
        self.clock.after(seconds, partial(self.resume, seconds))

    def resume(self, seconds):
        """End a pause."""
        self.busy, ready, self._ready = False, self._ready, []
        self.rng.shuffle(ready)
        for socket in () if self.killed else ready:
            self.poll(socket)
        self.soon()

    def soon(self):
        """Schedule a flush; several events may share one."""
        if not self._flushing:
            self._flushing = True
            self.clock.after(self.rng.choice((0.0, 0.0, 0.0005, 0.003)), self._flush)

    def _flush(self):
        self._flushing = False
        if not (self.killed or self.busy) and (due := self.flush()) < self._alarm:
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

    def check_rules(self, error):
        """Check the reason for which a core ends a generation: correct peers break no rule."""
        if error is not None and NO_PROGRESS not in str(error):
            raise AssertionError(f"a correct peer was disconnected: {error}")

    def check_fault(self, error, history):
        """Check that a fault of the network explains a reset, whose recovery would hide a bug."""
        explained = error is None or history["mangles"] or self.network.stranger
        if NO_PROGRESS in str(error):
            self.network.incidents["timeouts"] += 1
            silent = history["hangs"] or history["drops"] or history["cuts"]
            explained = silent or history["late"] > 1 or self.muted
        if not explained:
            raise AssertionError(f"a reset without a cause: {error}; faults: {dict(+history)}")


class ServerPort(Port):
    """One server (mirrors server/network/process.py). shares: workers read sums in its memory."""

    def __init__(self, engine, incarnation, pool, shares, **common):
        super().__init__(**common)
        self.engine = engine
        self.incarnation = incarnation
        self.data, self.control = Router(self), Router(self)
        settings, shares, context = self.configure(incarnation, shares)
        memory = Memory(self.network, shares, pool.locate)
        with context:
            self.workers = Workers(
                self.data, self.control, memory, engine, self.receive, terms=read_terms(settings)
            )
        self.workers._limited = Strict()
        self.workers.disconnect = self._disconnect
        self.doom = None  # is called once, when a sum is next sent
        self._starved = None  # the reader of that sum, which gets neither it nor later ones
        self.network.hosts[str(incarnation)] = self

    @property
    def table(self):
        return self.engine.table

    @property
    def links(self):
        return self.engine.links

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
            self.check_rules(action.error)
            self.workers.send_records(action.rank, action.records, self.clock.now)
            self.workers.disconnect(action.rank, self.clock.now, action.error)
        else:
            self.fetch(self, action.start)

    def _disconnect(self, rank, now, error=None):
        if generation := self.workers._by_rank.get(rank):
            self.check_fault(error, self.network.histories[generation.control_route])
        Workers.disconnect(self.workers, rank, now, error)

    def send_frame(self, frame):
        if self.doom is not None:
            self.doom()
            self.doom, self._starved = None, frame.peer
        if not self.muted and frame.peer != self._starved:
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
        self._dialer = Dialer(self)
        settings, placed, context = self.configure(incarnation, placed)
        with context:
            self.servers = ServerConnections(
                core,
                Welcome("c", core.rank, 0, incarnation, token, 0.5, 10.0),
                replace(settings, connections=self.rng.choice((1, 1, 2, 3))),
                self._dialer,
                Memory(self.network, placed, lambda payload: payload.toreadonly),
                self.receive,
            )

    @property
    def table(self):
        return self.core.table

    @property
    def links(self):
        return self.core.links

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
                self.check_rules(action.error)
                self.servers.reconnect(action, self.clock.now)
            case working.FetchPlan():
                self.fetch(self, action.start)

    def flush(self):
        self.servers.turn((), self.clock.now)
        for connection in self.servers.by_server.values():
            connection.reset = partial(self._reset, connection)
        return self.servers.flush(self.clock.now)

    def _reset(self, connection, now, error=None):
        if error is not None and "it reports" not in str(error):  # else the server has checked it
            self.check_fault(error, self._dialer.histories[connection.info.control])
        type(connection).reset(connection, now, error)

    def resume(self, seconds):
        self.servers.discount_pause(seconds)
        super().resume(seconds)
