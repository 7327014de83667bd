"""ZeroMQ's sockets and shared memory, as proto/transport/pipes.py uses them.

- A connection is two ordered streams. Different connections overtake each other freely.
- A DEALER does not reconnect, and notices a closed connection some time later.
- A ROUTER cannot close a connection, and notices a closed one only when it sends.
- A send also fails on a live connection, as if its queue were full.
- Payloads are not copied when they are sent: the receiver gets the sender's memory as it is at
  delivery, so memory that is overwritten too early shows as a wrong sum.
"""

from __future__ import annotations

import operator
from collections import Counter
from functools import partial
from types import SimpleNamespace

from gradsum.proto.ciphers import create_sealer
from tests.sim.network import Stream


class Inbox:
    def __init__(self, port):
        self.port = port
        self._messages = []

    def deliver(self, route, head, body):
        if not self.port.killed:
            self._messages.append((route, head, body and memoryview(bytearray(body))))
            self.port.notify(self)

    def receive(self):
        messages, self._messages = self._messages, []
        return messages

    def find_descriptor(self, route=b""):
        raise LookupError("a simulated connection has no descriptor")


class Router(Inbox):
    def __init__(self, port):
        super().__init__(port)
        self.routes = {}

    def send(self, head, body=None, route=b""):
        self.port.network.on_send(self.port, head)
        return route in self.routes and self.routes[route].send(head, body)


class Dealer(Inbox):
    """ticket: of a data connection."""

    def __init__(self, port, address, history, ticket=None):
        super().__init__(port)
        self.address = address
        self.socket = self
        self.broken = False
        self._server = server = port.network.hosts[address]
        self._router = server.control if ticket is None else server.data
        self._route = b"%d" % next(port.network.routes)
        up, down = ("up", "down") if ticket is None else ("pushes", "sums")
        self._up = Stream(
            port.network, up, partial(self._router.deliver, self._route), self.cut, history
        )
        self._down = Stream(port.network, down, partial(self.deliver, b""), self.cut, history)
        self._history = port.network.histories[self._route] = history
        port.sockets.append(self)
        server.sockets.append(self)
        self._router.routes[self._route] = self._down
        stranger = port.network.stranger if ticket else None
        if stranger and stranger.intercept(self, server, ticket):
            self._up.dead = True
        elif server.killed or not (ticket is None or server.workers.redeem_ticket(ticket, "sim")):
            self._up.dead = True
        self.apply_firewall()

    def apply_firewall(self):
        if self.port.network.blocks(self.port, self._server):
            self._up.dead = self._down.dead = True
            self._history["hangs"] += 1
            if self.port.network.rejects:
                self.cut()

    def send(self, head, body=None):
        self.port.network.on_send(self.port, head)
        len(body or b"")  # condenses it in this turn, as the pump does
        return self._up.send(head, body) and not self.broken

    def expect(self, state):
        """Decrypt nothing on arrival."""

    def cut(self):
        """Break the connection: each direction delivers some more of its messages."""
        if self not in self.port.sockets:
            return
        self.port.sockets.remove(self)
        self._server.sockets.remove(self)
        self._history["cuts"] += 1
        self._up.truncate()
        self._down.truncate()
        after, rng = self.port.clock.after, self.port.rng
        after(rng.expovariate(50), partial(self._router.routes.pop, self._route))
        after(rng.expovariate(50), self._notice)

    def _notice(self):
        self.broken = True
        if not self.port.killed:
            self.port.notify(self)

    def close(self, linger_ms=0):
        self.cut()


class Dialer:
    poller = SimpleNamespace(defer_writes=operator.call, create_sealer=create_sealer)

    def __init__(self, port):
        self._port = port
        self.histories = {}  # by address: the faults of the latest generation

    def resolve(self, endpoint, refresh=False):
        return endpoint

    def dial_control(self, address, role):
        self.histories[address] = Counter()
        return Dealer(self._port, address, self.histories[address])

    def dial_data(self, address, ticket):
        return Dealer(self._port, address, self.histories[address], ticket)


class Memory:
    """reader(payload) returns a function that reads the payload's memory later."""

    active = False

    def __init__(self, network, shared, reader):
        self._places = network.places
        self._shared = shared
        self.peers = set()
        self._reader = reader

    def offer(self):
        return "home" if self._shared else "", b""

    def accept(self, peer, home, probe):
        self.peers.add(peer)
        return 1 if home and self._shared else None

    def locate(self, payload):
        self._places.append(self._reader(payload))
        return b"%d" % (len(self._places) - 1)

    def read(self, peer, place, length, pid=None):
        return memoryview(self._places[int(bytes(place))]())

    def forget(self, peer):
        self.peers.discard(peer)
