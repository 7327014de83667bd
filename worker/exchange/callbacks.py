"""Callbacks: the connections that a receiver dials, because its sender cannot connect to it.

Both ends use the sockets from which their mailbox reads, so a thread must hold the right to read.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

import zmq

from gradsum.errors import ProtocolError
from gradsum.proto.parcels import Parcel, Parcels
from gradsum.proto.transport.descriptors import has_unacknowledged_bytes
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller
from gradsum.worker.exchange.dials import Dials
from gradsum.worker.exchange.outbox import Early, send_parcel


class CallbackInbox(Dials):
    """The receiving ends of one lane."""

    def receive(self, ready: Collection[Any]) -> Iterator[tuple[int, bytes, memoryview | None]]:
        """Yield sender, head and body of the messages on those sockets that a poll has reported."""
        for rank, connections in self.connections.items():
            if not connections.pipes or connections.pipes[0].socket not in ready:
                continue
            messages = connections.pipes[0].receive()
            if not messages:
                self._check_connection(rank)
            for _, head, body in messages:
                if rank in self.proven:
                    yield rank, head, body
                else:
                    self._verify_proof(rank, head)

    def _check_connection(self, rank: int) -> None:
        connections = self.connections[rank]
        (pipe,) = connections.pipes
        if not pipe.broken:
            return
        if int(pipe.socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:  # its last messages come first
            self._dialer.poller.used.add(pipe.socket)
            return
        connections.close()  # or every poll would report it

    def decode(self, rank: int, head: bytes, body: memoryview | None) -> Parcel | None:
        """Return the parcel that a message of ``receive`` completes, if any."""
        parcels, connections = self.proven[rank], self.connections[rank]
        if not connections.pipes:  # no later message may take the place of an invalid one
            return None
        try:
            parcel = parcels.decode(head, body)
        except ProtocolError as error:
            connections.close()
            raise ProtocolError(error.message, peer=f"rank {rank}") from None
        if (state := parcels.key_state) is not None:
            connections.pipes[0].expect(state)
        return parcel

    def list_failed(self) -> list[int]:
        """Return the ranks for ``check_connections``. This needs no right to read."""
        closed = [rank for rank, each in list(self.connections.items()) if not each.pipes]
        return [rank for rank in closed if rank not in self._disconnected]

    def check_connections(self) -> None:
        """Repeat the attempts that have failed, and note the connections that are lost."""
        for rank in self.list_failed():
            self._retry_or_give_up(rank)


class _Route(NamedTuple):
    route: bytes
    parcels: Parcels
    descriptor: int


class CallbackOutbox:
    """The sending ends of one lane, on the mailbox's listening socket ``port``.

    Attributes:
        used: The ranks that have been or will be sent a message.
        proven: The connections, by rank.
    """

    def __init__(self, port: Pipe, poller: Poller, disconnected: dict[int, float]) -> None:
        self.used: set[int] = set()
        self.proven: dict[int, _Route] = {}
        self._port, self._poller, self._disconnected = port, poller, disconnected
        self._early: dict[int, Early] = {}

    def attach(self, rank: int, route: bytes, parcels: Parcels) -> None:
        """Use a connection whose proof has just been answered."""
        self.proven[rank] = _Route(route, parcels, self._port.find_descriptor(route))
        for message in self._early.pop(rank, ()):
            self.send(rank, *message)

    def send(self, rank: int, header: Any, payloads: Sequence[Any]) -> None:
        """Queue a copy of a message without blocking."""
        if rank not in self.proven:
            self._early.setdefault(rank, []).append((header, list(map(bytes, payloads))))
            return
        route, parcels, _ = self.proven[rank]
        is_queued = send_parcel(self._port, parcels, header, payloads, route)
        self._poller.flush()
        if not is_queued or (self._port.socket, route) in self._poller.refused:
            self._disconnected.setdefault(rank, time.monotonic())
        self._poller.refused.clear()

    def is_sending(self, rank: int) -> bool:
        """Return whether a message has not yet reached the machine of a rank."""
        if rank not in self.proven:
            return rank in self._early
        return has_unacknowledged_bytes(self.proven[rank].descriptor)
