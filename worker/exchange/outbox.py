"""The sending half of a mailbox: at most one connection to each other rank."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from typing import Any

import zmq

from gradsum.errors import ConfigError, ProtocolError
from gradsum.proto.address import Address
from gradsum.proto.handshake import Permit, Terms
from gradsum.proto.parcels import Parcels
from gradsum.proto.transport.dialer import DataConnections, Dialer
from gradsum.proto.transport.listeners import LINGER
from gradsum.system import open_files


class Outbox:
    """Sends for any thread, and shares no lock, queue or TCP stream with another outbox.

    It adds the time at which a connection is found to have failed to ``disconnected``.

    Attributes:
        connections: Those that have been dialed, by rank.
        proven: The encoders of those whose other end is proven.
    """

    def __init__(self, dialer: Dialer, terms: Terms, disconnected: dict[int, float]) -> None:
        self.connections: dict[int, DataConnections] = {}
        self.proven: dict[int, Parcels] = {}
        self._dialer, self._terms, self._disconnected = dialer, terms, disconnected
        self._early: dict[int, list[tuple[Any, list[bytes]]]] = {}  # the messages before a proof
        self._dials: dict[int, tuple[Address, Permit, float]] = {}  # with the end of the retries
        self._lock = threading.Lock()
        self._is_closed = False

    def dial(self, rank: int, address: Address, permit: Permit, patience: float) -> None:
        """Start the handshake with a rank once, and retry it for ``patience`` seconds."""
        with self._lock:
            if rank not in self.connections and not self._is_closed:
                self._dials[rank] = address, permit, time.monotonic() + patience
                self._open(rank)

    def _open(self, rank: int) -> None:
        address, permit, _ = self._dials[rank]
        connections = DataConnections(self._dialer, f"rank {rank}")
        try:
            connections.open(address, permit, self._terms)
        except zmq.ZMQError as error:
            text = f"cannot open a connection to rank {rank}: {error}"
            raise ConfigError(text, hint=open_files.REMEDY) from None
        if rank in self.connections:
            self.connections[rank].close()
        self.connections[rank] = connections
        self._dialer.poller.flush()

    def check_connections(self) -> None:
        """Verify the proofs that have arrived, and note the connections that have failed."""
        with self._lock:
            ready = () if self._is_closed or not self.connections else self._dialer.poller.poll(0)
            for rank, connections in self.connections.items() if ready else ():
                (pipe,) = connections.pipes
                if pipe.socket not in ready:
                    continue
                for _, proof, _ in pipe.receive():
                    try:
                        connections.verify_proof(0, proof)
                    except ProtocolError as error:
                        raise ProtocolError(error.message, peer=f"rank {rank}") from None
                    self.proven[rank] = Parcels(connections.endpoints[0], 0)
                    for message in self._early.pop(rank, ()):
                        self._send_parcel(rank, *message)
                if not pipe.broken:
                    continue
                _, _, retry_until = self._dials[rank]
                if rank not in self.proven and time.monotonic() < retry_until:
                    self._open(rank)  # nothing has been encrypted with the permit yet
                else:
                    self._disconnected.setdefault(rank, time.monotonic())

    def send(self, rank: int, header: Any, payloads: Sequence[Any]) -> None:
        """Queue a copy of a message without blocking."""
        with self._lock:
            if rank not in self.proven:
                self._early.setdefault(rank, []).append((header, list(map(bytes, payloads))))
            elif not self._is_closed:
                self._send_parcel(rank, header, payloads)

    def _send_parcel(self, rank: int, header: Any, payloads: Sequence[Any]) -> None:
        parcels, (pipe,) = self.proven[rank], self.connections[rank].pipes
        for head, body in parcels.encode(header, payloads):
            if not parcels.is_encrypting and body:
                body = memoryview(bytes(body))
            if not pipe.send(head, body):
                self._disconnected.setdefault(rank, time.monotonic())
                break
        self._dialer.poller.flush()

    def close(self) -> None:
        """Close all sockets."""
        with self._lock:
            self._is_closed = True
            for rank, connections in self.connections.items():
                is_open = rank in self.proven and rank not in self._disconnected
                connections.close(LINGER if is_open else 0)
            self._dialer.close()
            self._dialer.poller.close()
