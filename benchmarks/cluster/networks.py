"""Connects stand-ins to a coordinator: over sockets in real time, or within one process."""

from __future__ import annotations

import gc
import heapq
import itertools
import logging
import math
import os
import select
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from functools import lru_cache, partial
from pathlib import Path
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple
from unittest import mock

import zmq

from benchmarks.cluster.stand_ins import StandIn
from benchmarks.harness.job import read_cpu_time
from benchmarks.harness.workload import read_peak_memory
from gradsum.proto.address import parse_address
from gradsum.proto.control import CONTROL
from gradsum.proto.shm import memfd
from gradsum.proto.transport import keys, liveness, sockets
from gradsum.scheduler.coordinator import daemon, monitoring
from gradsum.scheduler.coordinator.job_meter import SAMPLE_INTERVAL
from gradsum.scheduler.coordinator.journal.file import JournalFile
from gradsum.scheduler.coordinator.members.admission import decode
from gradsum.scheduler.coordinator.members.events import Received
from gradsum.scheduler.coordinator.members.job_settings import config_of
from gradsum.settings.table import Settings
from gradsum.system import open_files
from gradsum.system.parent_death import end_with_parent

WITHIN: Final = 120.0  # seconds for any one wait
_CHECK_INTERVAL: Final = 0.05
_LATENCY: Final = 0.001  # seconds until a simulated stand-in's message arrives


class Terms(NamedTuple):
    """The coordinator's options. ``launcher`` is its owner, in a job with ``--failover``."""

    workers: int
    servers: int
    min_workers: int = 0
    launcher: str = ""


class Network(ABC):
    """Runs the stand-ins' timers and passes their messages. ``nbytes`` counts both directions."""

    def __init__(self) -> None:
        self.nbytes = 0
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._deadlines: dict[StandIn, float] = {}  # of those that are connected
        self._decode_shared = lru_cache(256)(CONTROL.decode)

    @abstractmethod
    def read_clock(self) -> float:
        """Return the time of the stand-ins."""

    @abstractmethod
    def read_cpu_time(self) -> float:
        """Return the CPU seconds of the coordinator so far."""

    @abstractmethod
    def read_memory(self) -> int:
        """Return the coordinator's bytes."""

    @abstractmethod
    def _send(self, sender: StandIn, data: bytes) -> None:
        """Pass a message to the coordinator, connecting first if necessary."""

    @abstractmethod
    def _poll(self, deadline: float) -> None:
        """Deliver any messages of the coordinator, or wait for some until the deadline."""

    def call_at(self, when: float, call: Callable[[], None]) -> None:
        """Schedule a call."""
        heapq.heappush(self._timers, (when, next(self._order), call))

    def connect(self, stand_in: StandIn) -> None:
        """Let a stand-in run."""
        self._deadlines[stand_in] = math.inf
        self.flush(stand_in)

    def silence(self, machine: str) -> None:
        """Stop the stand-ins of a machine, and leave their connections open."""
        self._deadlines = {k: v for k, v in self._deadlines.items() if k.machine != machine}

    def flush(self, stand_in: StandIn) -> None:
        """Send a stand-in's messages, and set its timer."""
        for data in map(CONTROL.encode, stand_in.outbox):
            self.nbytes += len(data)
            self._send(stand_in, data)
        stand_in.outbox.clear()
        deadline = stand_in.next_deadline()
        if deadline < self._deadlines[stand_in]:
            self._deadlines[stand_in] = deadline
            self.call_at(deadline, partial(self._tick, stand_in, deadline))

    def run_until(self, is_done: Callable[[], object], what: str) -> None:
        """Run until a condition holds, or raise TimeoutError."""
        deadline = self.read_clock() + WITHIN
        while not is_done():
            if self.read_clock() > deadline:
                raise TimeoutError(f"waited {WITHIN:g} s for {what}")
            self.run_for(_CHECK_INTERVAL)

    def run_for(self, seconds: float) -> None:
        """Run for at least this time."""
        end = self.read_clock() + seconds
        self.call_at(end, lambda: None)
        while (now := self.read_clock()) < end:
            while self._timers[0][0] <= now:
                heapq.heappop(self._timers)[2]()
            self._poll(self._timers[0][0])

    def _tick(self, stand_in: StandIn, deadline: float) -> None:
        if self._deadlines.get(stand_in) == deadline:
            self._deadlines[stand_in] = math.inf
            stand_in.tick(self.read_clock())
            self.flush(stand_in)

    def _deliver(self, receiver: StandIn, data: bytes) -> None:
        self.nbytes += len(data)
        if receiver in self._deadlines:
            receiver.receive(self._decode_shared(data), self.read_clock())
            self.flush(receiver)


def _create_journal(stack: ExitStack) -> Path:
    """Return a journal in memory, as launchers create it."""
    descriptor = memfd.create()
    stack.callback(os.close, descriptor)
    return Path(f"/proc/{os.getpid()}/fd/{descriptor}")


class SocketNetwork(Network):
    """A coordinator process, to which the stand-ins have encrypted connections on loopback."""

    def __init__(self, stack: ExitStack, terms: Terms, folder: Path) -> None:
        super().__init__()
        open_files.raise_soft_limit()
        keys.generate(folder / "keys")
        self._keys = {role: keys.Keys(folder / "keys", role) for role in ("worker", "server")}
        port = folder / "port"
        words = [sys.executable, "-m", "gradsum", "coordinator", "--bind=127.0.0.1:0"]
        words += [f"--workers={terms.workers}", f"--servers={terms.servers}", f"--port-file={port}"]
        words += [f"--keys={folder / 'keys'}", f"--journal={_create_journal(stack)}"]
        environment = dict(os.environ)
        if terms.launcher:
            words += [f"--min-workers={terms.min_workers}", "--stand-by"]
            environment["GRADSUM_LAUNCHER"] = terms.launcher
        log = stack.enter_context((folder / "log").open("wb"))
        prepare = partial(end_with_parent, os.getpid())
        process = subprocess.Popen(
            words, env=environment, stdout=log, stderr=log, preexec_fn=prepare
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        self._pid, self._context = process.pid, sockets.new_context()
        stack.callback(self._context.destroy, 0)
        self._poller = stack.enter_context(select.epoll())
        self._sockets: dict[StandIn, sockets.Socket] = {}
        self._pulses: list[sockets.Socket] = []
        self._owners: dict[int, StandIn] = {}  # by descriptor
        self._unread: set[StandIn] = set()  # a send may have consumed their descriptor's edge
        self.run_until(port.exists, "the coordinator to listen")
        self._address = parse_address(port.read_text().strip())

    def read_clock(self) -> float:
        return time.monotonic()

    def read_cpu_time(self) -> float:
        return read_cpu_time([self._pid])

    def read_memory(self) -> int:
        """Return the peak resident bytes of the coordinator's process."""
        return read_peak_memory(self._pid)

    def _send(self, sender: StandIn, data: bytes) -> None:
        if sender not in self._sockets:
            self._open(sender)
        self._sockets[sender].send(data, zmq.NOBLOCK)
        self._unread.add(sender)

    def _open(self, stand_in: StandIn) -> None:
        own = self._keys["server" if stand_in.role == "server" else "worker"]
        create = partial(sockets.new_dealer, max_message=sockets.CONTROL_LIMIT, keys=own)
        self._sockets[stand_in] = socket = create(self._context)
        sockets.connect(socket, self._address)
        self._owners[socket.fileno()] = stand_in
        self._poller.register(socket.fileno(), select.EPOLLIN)
        if stand_in.role:  # a member's second connection costs a handshake and ZeroMQ's pings
            self._pulses.append(create(self._context, name=liveness.new_name()))
            self._pulses[-1].setsockopt(zmq.PROBE_ROUTER, 1)
            sockets.connect(self._pulses[-1], self._address)

    def _poll(self, deadline: float) -> None:
        timeout = 0.0 if self._unread else max(0.0, deadline - time.monotonic())
        self._unread.update(self._owners[number] for number, _ in self._poller.poll(timeout))
        unread, self._unread = self._unread, set()
        for stand_in in unread:
            try:
                data = self._sockets[stand_in].recv(zmq.NOBLOCK)
            except zmq.Again:
                continue
            self._unread.add(stand_in)
            self._deliver(stand_in, data)


class _Daemon(daemon.CoordinatorDaemon):
    """The coordinator, with queues in place of its socket and with no event loop."""

    def __init__(self, stack: ExitStack, terms: Terms, **options: Any) -> None:
        settings = Settings(launcher=terms.launcher or None, **options)
        config = config_of(settings, terms.workers, terms.servers, (terms.min_workers, 0))
        journal = JournalFile(_create_journal(stack))
        stack.callback(journal.close)
        stands_by = bool(terms.launcher)
        super().__init__(
            stack, settings, "127.0.0.1", 0, config, False, None, journal, None, stands_by
        )
        self.inbox: deque[tuple[bytes, bytes]] = deque()
        self.sent: list[bytes] = []  # routing IDs and messages in turn
        self.deadline = math.inf
        self.state = self._core, journal.durable, self._monitoring
        self.wake, self.sample = self._wake, self._monitoring._sample
        router: Any = SimpleNamespace(send=lambda frame, flags: self.sent.append(frame))
        self._router = router

    def _receive(self) -> bool:
        if not self.inbox:
            return False
        peer, data = self.inbox.popleft()
        self._senders.add(peer)
        self._events.append(Received(peer, decode(data)))
        self._process_events()
        return True

    def _step_core(self, step: Callable[..., Any], event: Any) -> Any:
        """Let an exception end the run, instead of skipping its event."""
        return step(event, vars(daemon)["time"].monotonic())

    def _set_timer(self) -> None:
        self.deadline = self._next_deadline() or math.inf


class SimulatedNetwork(Network):
    """The coordinator in this process. Sockets, encryption and stand-ins cost nothing.

    The clock advances by the coordinator's CPU time and skips its idle time, as if it had a core
    to itself. ``settings`` are the coordinator's.
    """

    def __init__(self, stack: ExitStack, terms: Terms, **settings: Any) -> None:
        super().__init__()
        self._idle, self._busy, self._began = 1000.0, 0.0, self._read_work()
        clock = SimpleNamespace(monotonic=self._read_busy_clock, time=self._read_busy_clock)
        for module in (daemon, monitoring):
            stack.enter_context(mock.patch.object(module, "time", clock))
        logger = logging.getLogger("gradsum.coordinator")
        stack.enter_context(mock.patch.object(logger, "disabled", True))
        self._daemon = _Daemon(stack, terms, **settings)
        self._peers: dict[bytes, StandIn] = {}
        self._sample()

    def read_clock(self) -> float:
        return self._idle + self._busy

    def read_cpu_time(self) -> float:
        return self._busy

    def read_memory(self) -> int:
        """Return the bytes of the objects that make up the coordinator's state."""
        sizes, found = dict[int, int](), [self._daemon.state]
        while found:
            each = found.pop()
            if id(each) not in sizes and not isinstance(each, (type, ModuleType, FunctionType)):
                sizes[id(each)] = sys.getsizeof(each)
                found += gc.get_referents(each)
        return sum(sizes.values())

    def _read_work(self) -> float:
        return time.thread_time()

    def _read_busy_clock(self) -> float:
        return self.read_clock() + (self._read_work() - self._began)

    def _run_coordinator(self, call: Callable[[], None]) -> None:
        self._began = self._read_work()
        call()
        self._busy += self._read_work() - self._began

    def _sample(self) -> None:
        self.call_at(self.read_clock() + SAMPLE_INTERVAL, self._sample)
        self._run_coordinator(self._daemon.sample)

    def _send(self, sender: StandIn, data: bytes) -> None:
        peer = b"%d" % id(sender)
        self._peers[peer] = sender
        self.call_at(self.read_clock() + _LATENCY, partial(self._daemon.inbox.append, (peer, data)))

    def _poll(self, deadline: float) -> None:
        coordinator, now = self._daemon, self.read_clock()
        if not coordinator.inbox and now < coordinator.deadline:
            self._idle += max(0.0, min(deadline, coordinator.deadline) - now) + 1e-9
            return
        self._run_coordinator(coordinator.wake)
        for peer, data in zip(coordinator.sent[::2], coordinator.sent[1::2], strict=True):
            self._deliver(self._peers[peer], data)
        coordinator.sent.clear()
