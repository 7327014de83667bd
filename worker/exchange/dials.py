"""The connections that a worker dials for one lane: at most one to each other rank."""

from __future__ import annotations

import time
from typing import NamedTuple

import zmq

from gradsum.errors import ConfigError, ProtocolError
from gradsum.proto.address import Address
from gradsum.proto.handshake import Permit, Terms
from gradsum.proto.limits import MAX_INT
from gradsum.proto.parcels import Parcels
from gradsum.proto.transport.dialer import DataConnections, Dialer
from gradsum.system import open_files


class Dial(NamedTuple):
    """How to connect to a rank, and the time until which a failed attempt is repeated."""

    address: Address
    permit: Permit
    retry_until: float


class Dials:
    """Opens connections, verifies their proofs, and repeats failed attempts. Not thread-safe.

    It adds the time at which a connection is found to have failed to ``disconnected``.

    Attributes:
        connections: Those that have been dialed, by rank.
        proven: The parcels of those whose other end is proven.
    """

    def __init__(self, dialer: Dialer, terms: Terms, disconnected: dict[int, float]) -> None:
        self.connections: dict[int, DataConnections] = {}
        self.proven: dict[int, Parcels] = {}
        self._dialer, self._terms, self._disconnected = dialer, terms, disconnected
        self._dials: dict[int, Dial] = {}

    def dial(self, rank: int, dial: Dial) -> None:
        """Start the handshake with a rank, unless it has been started."""
        if rank not in self.connections:
            self._dials[rank] = dial
            self._open(rank)

    def stop_retries(self, rank: int) -> None:
        """Make no further attempt to connect to a rank. Any thread may call this."""
        if rank in self._dials:
            self._dials[rank] = self._dials[rank]._replace(retry_until=0.0)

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

    def _verify_proof(self, rank: int, proof: bytes) -> None:
        connections = self.connections[rank]
        try:
            connections.verify_proof(0, proof)
        except ProtocolError as error:
            raise ProtocolError(error.message, peer=f"rank {rank}") from None
        self.proven[rank] = Parcels(connections.endpoints[0], MAX_INT)

    def _retry_or_give_up(self, rank: int) -> None:
        if rank not in self.proven and time.monotonic() < self._dials[rank].retry_until:
            self._open(rank)  # nothing has been encrypted with the permit yet
        else:
            self._disconnected.setdefault(rank, time.monotonic())
