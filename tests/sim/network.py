"""A virtual clock, and a network of ordered streams that stall or break at any message."""

from __future__ import annotations

import heapq
import itertools
import random
import re
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass

from gradsum.proto.condensing import EVERYTHING
from gradsum.settings.table import Settings


class Clock:
    """A heap of calls by virtual time; nothing here ever sleeps."""

    def __init__(self) -> None:
        self.now = 100.0
        self.events = 0
        self._heap: list[tuple[float, int, Callable[[], None]]] = []

    def at(self, when: float, call: Callable[[], None]) -> None:
        """Run ``call`` at a time, not before now."""
        self.events += 1
        heapq.heappush(self._heap, (max(when, self.now), self.events, call))

    def after(self, seconds: float, call: Callable[[], None]) -> None:
        """Run ``call`` in so many seconds."""
        self.at(self.now + seconds, call)

    def run(self, until: float, done: Callable[[], bool] = lambda: False) -> bool:
        """Run calls in order until ``done()`` (True) or the time is over (False)."""
        while not done():
            if not self._heap or self._heap[0][0] > until:
                self.now = until
                return done()
            self.now, _, call = heapq.heappop(self._heap)
            call()
        return True


@dataclass(frozen=True, slots=True)
class Faults:
    """Rates of one channel: probabilities per message; delays in seconds."""

    breaks: float = 0.0  # the connection closes
    hangs: float = 0.0  # this direction delivers nothing more, and neither end is told
    mangles: float = 0.0  # the message is dropped or repeated; if sealed, also altered or truncated
    full: float = 0.0  # the send fails, but the connection stays open
    late: float = 0.0  # the stream stalls for up to ``lateness``
    lateness: float = 1.5
    delay: float = 0.002  # mean of the exponential delay

    @classmethod
    def draw(cls, rng: random.Random) -> Faults:
        """Draw the rates of one channel."""
        return cls(
            breaks=rng.choice((0.0, 0.01, 0.03, 0.1)),
            hangs=rng.choice((0.0, 0.0, 0.005)),
            mangles=rng.choice((0.0, 0.0, 0.02)),
            full=rng.choice((0.0, 0.0, 0.02)),
            late=rng.choice((0.0, 0.0, 0.01, 0.05)),
            delay=rng.choice((0.0005, 0.002, 0.02)),
        )


CALM = Faults()
RECOVERY = re.compile(b"Report|Fetch|Dropped|Standing|Spare|Stored|Resend|Nack")
WEIGHTS = {"handshake": 0.2, "idle": 0.2, "data": 1.0, "recovery": 2.5}
"""Factors of the rates by kind of message: handshakes and pings would take most faults."""


class Network:
    """The fault rates by channel, and the hosts. sealed: the job has keys."""

    def __init__(self, clock: Clock, rng: random.Random, faults: dict[str, Faults]) -> None:
        self.clock = clock
        self.rng = rng
        self.rates = faults
        draw = rng.random()
        self.sealed = draw < 0.3
        self._cipher = "auto" if draw < 0.2 else "aes-gcm"
        self.stranger = None
        self.hosts = {}
        self.blocks = lambda dialer, server: False  # a firewall
        self.rejects = False  # or else it drops packets
        self.places = []
        self.routes = itertools.count()
        self.lost = 0  # messages that were never delivered
        self.struck = Counter()  # faults, by kind of message
        self.incidents = Counter()  # faults by type, pauses, and expired progress timers
        self.frames = Counter()  # data frames, by whether the network was still faulty
        self.histories = {}  # by route: the faults of its generation
        self.on_send = lambda port, head: None
        self.carried = 0
        self.condensed = Counter()  # received frames, by kind and by their connection's level
        self.draw_process = lambda incarnation: (EVERYTHING, True)
        """Return a process's level of condensing, and whether it can share memory."""

    @property
    def settings(self) -> Settings:
        """The settings of all processes."""
        return Settings(keys="keys" if self.sealed else None, cipher=self._cipher)

    @property
    def faults(self) -> int:
        """Number of faults so far."""
        return self.struck.total()

    def heal(self) -> None:
        """Cause no further fault. Streams that hang stay so."""
        self.rates = {}


class Wire:
    """One direction of a machine's link, which carries ``rate`` bytes/s in order of arrival."""

    def __init__(self, rate):
        self.rate = rate
        self._free = 0.0

    def carry(self, nbytes, now):
        """Return when bytes that are handed over now have passed."""
        self._free = max(self._free, now) + nbytes / self.rate
        return self._free


class Stream:
    """One direction of a connection. cut: breaks the whole connection. history: the faults of its
    generation, by type. wires: the links that it crosses, if their rates matter."""

    def __init__(self, network, channel, deliver, cut, history):
        self.dead = False
        self.wires = ()
        self._network = network
        self._channel = channel
        self._deliver = deliver
        self._cut = cut
        self._queue = deque()
        self._last = 0.0
        self._history = history
        self._kind = None  # of the current message

    def send(self, head, body):
        """Return False if the queue is full."""
        network, rng = self._network, self._network.rng
        faults = network.rates.get(self._channel, CALM)
        network.carried += 1
        self._kind = self._classify(head)
        if self._channel in ("pushes", "sums") and self._kind == "data":
            network.frames[faults is not CALM] += 1
        if self._strikes(faults, "full"):
            return False
        self.dead = self.dead or self._strikes(faults, "hangs")
        if self.dead:
            network.lost += 1
            return True
        for message in (
            self._mangle(head, body) if self._strikes(faults, "mangles") else [(head, body)]
        ):
            delay = rng.expovariate(1 / faults.delay)
            if self._strikes(faults, "late"):
                delay += rng.random() * faults.lateness
            now = network.clock.now
            passed = (wire.carry(len(head) + len(body or b""), now) for wire in self.wires)
            self._last = max(self._last, max(passed, default=now) + delay)
            self._queue.append(message)
            network.clock.at(self._last, self._arrive)
        if self._strikes(faults, "breaks"):
            self._cut()
        return True

    def _classify(self, head):
        if self._kind is None:
            return "handshake"
        if self._channel in ("pushes", "sums"):
            return "data"
        return "recovery" if RECOVERY.search(head) else "data" if b"Release" in head else "idle"

    def truncate(self):
        """Lose the messages from a random one on."""
        self.dead = True
        for _ in range(self._network.rng.randint(0, len(self._queue))):
            self._queue.pop()
            self._network.lost += 1

    def _arrive(self):
        if self._queue:
            self._deliver(*self._queue.popleft())

    def _strikes(self, faults, name):
        network, probability = self._network, getattr(faults, name) * WEIGHTS[self._kind]
        if self.dead or not probability or network.rng.random() >= probability:
            return False
        network.struck[self._kind] += 1
        network.incidents[name] += 1
        self._history[name] += 1
        return True

    def _mangle(self, head, body):
        choices = [[], [(head, body)] * 2]
        if self._network.sealed and body is not None:
            choices += [[(self._flip(head), body)], [(head, self._flip(body))], [(head, body[:-1])]]
        messages = self._network.rng.choice(choices)
        self._history["drops"] += not messages
        return messages

    def _flip(self, data):
        altered = bytearray(data)
        altered[self._network.rng.randrange(len(altered))] ^= 1 << self._network.rng.randrange(8)
        return bytes(altered)
