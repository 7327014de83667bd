"""The dialing end of the handshake (C3), for workers and relays, and the sockets that it opens."""

from __future__ import annotations

from typing import Final

import zmq

from gradsum.errors import ProtocolError
from gradsum.proto.address import Address, parse_address
from gradsum.proto.handshake import Endpoint, Permit, Terms, check_permit, create_endpoints
from gradsum.proto.transport.dealer import CONNECT_MS
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.own_ports import bypass_gateway
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.send_retries import enable_send_retries
from gradsum.proto.transport.sockets import (
    CONTROL_LIMIT,
    DATA_LIMIT,
    Context,
    Socket,
    connect,
    enable_keepalive,
    new_dealer,
    outlast_outages,
)

NEVER: Final = 1 << 29
"""Milliseconds (six days) until a DEALER reconnects. With -1, libzmq 4.3.5 drops the unread
messages of a closed connection, and aborts the process if that happens between a head and its body.
"""


class Dialer:
    """Opens connections that do not reconnect.

    If ``unbounded``, the send queue of a data connection has no limit. ``keepalive`` is for a
    caller that replaces its data connections and has no control connection to watch them: TCP
    probes them after so many idle seconds, and an attempt to connect fails after ``CONNECT_MS``.
    """

    def __init__(
        self,
        context: Context,
        poller: Poller,
        keys: Keys | None,
        names: NameLookup,
        *,
        unbounded: bool = False,
        outlasts_outages: bool = False,
        keepalive: float = 0.0,
    ) -> None:
        self._keepalive = keepalive
        self._unbounded = unbounded
        self._outlasts_outages = outlasts_outages
        self.keys = keys
        self._context = context
        self.poller = poller
        self._names = names
        self._pipes: list[Pipe] = []

    def resolve(self, endpoint: str, *, refresh: bool = False) -> Address | None:
        """Return an endpoint's IP address and port, or None while DNS is pending.

        With ``refresh``, start a new lookup.
        """
        host, port = parse_address(endpoint)
        if refresh or not self._names.where(host):
            self._names.look_up(host)
        found = self._names.where(host)
        return Address(found, port) if found else None

    def change_keys(self, keys: Keys) -> None:
        """Use other keys for later control connections."""
        self.keys = keys

    def dial_control(self, address: Address, role: str) -> Pipe:
        """Open a control connection. With keys enabled, the peer must have the key of ``role``."""
        socket = new_dealer(
            self._context, max_message=CONTROL_LIMIT, heartbeat=0, keys=self.keys, to=role
        )
        return self._connect(socket, address)

    def dial_data(self, address: Address, ticket: bytes) -> Pipe:
        """Open a data connection, authenticated by ``ticket``."""
        socket = new_dealer(self._context, max_message=DATA_LIMIT, heartbeat=0)
        if self._unbounded:
            socket.setsockopt(zmq.SNDHWM, 0)
        if self._keepalive:  # a reset that only the other end has seen would go unnoticed
            enable_keepalive(socket, self._keepalive)
            socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_MS)
        if self._outlasts_outages:
            outlast_outages(socket)
        socket.setsockopt(zmq.PLAIN_USERNAME, b"ticket")
        socket.setsockopt(zmq.PLAIN_PASSWORD, ticket)
        return self._connect(socket, address, frames=True)

    def _connect(self, socket: Socket, address: Address, *, frames: bool = False) -> Pipe:
        address = bypass_gateway(address)
        socket.setsockopt(zmq.RECONNECT_IVL, NEVER)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 0)
        socket.setsockopt(zmq.HANDSHAKE_IVL, 0)  # the caller has the deadline
        try:
            pipe = Pipe(socket, self.poller, address, frames=frames)
        except BaseException:
            socket.close(0)  # or ending the context would block
            raise
        self._pipes = [*(each for each in self._pipes if not each.closed), pipe]
        connect(socket, address)
        return pipe

    def close(self) -> None:
        """Close any sockets that are still open, so that ZeroMQ does not block at shutdown."""
        for pipe in self._pipes:
            if not pipe.closed:
                pipe.close()


class DataConnections:
    """The data connections to one acceptor, which ``peer`` names in errors.

    Attributes:
        pipes: Their sockets. Pass the first message of each to ``verify_proof``.
        endpoints: This end of each.
    """

    def __init__(self, dialer: Dialer, peer: str) -> None:
        self.pipes: list[Pipe] = []
        self.endpoints: list[Endpoint] = []
        self._dialer, self._peer = dialer, peer

    def open(self, address: Address, permit: Permit, terms: Terms, most: int = 1) -> bool:
        """Check a permit against the terms, dial its connections, and send this end's proofs.

        Return False if a connection has already failed. See ``check_permit`` for the errors.
        """
        if self.endpoints:
            raise ProtocolError(f"{self._peer} has answered the handshake twice")
        check_permit(permit, terms, most, self._peer)
        sealers = self._dialer.poller.create_sealer
        self.endpoints = create_endpoints(permit, accepts=False, sealers=sealers)
        for each in self.endpoints:  # one by one, so that ``close`` finds them after an error
            self.pipes.append(self._dialer.dial_data(address, each.ticket))
        pairs = zip(self.pipes, self.endpoints, strict=True)
        return all(pipe.send(endpoint.proof) for pipe, endpoint in pairs)

    def verify_proof(self, index: int, proof: bytes) -> bool:
        """Check the acceptor's proof on a connection, and return whether all are now proven."""
        self.endpoints[index].verify_proof(proof)
        enable_send_retries(self.pipes[index])
        return all(each.is_proven for each in self.endpoints)

    def close(self, linger_ms: int = 0) -> None:
        """Close the connections. ``open`` may then be called with another permit."""
        for pipe in self.pipes:
            pipe.close(linger_ms)
        self.pipes, self.endpoints = [], []
