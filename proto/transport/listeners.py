"""The ports on which a server, a relay, a table server or an exchange accepts connections."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, Final

import zmq

from gradsum.errors import ConfigError
from gradsum.proto.address import Address, AddressUnavailable, parse_advertised
from gradsum.proto.transport.disconnects import Disconnects
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.own_ports import RESERVED
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import BATCH, Poller
from gradsum.proto.transport.port_guard import TIMEOUT, PortGuard
from gradsum.proto.transport.sockets import (
    CONTROL_LIMIT,
    DATA_LIMIT,
    NOW,
    Context,
    bind_router,
    new_context,
    require_keys,
)
from gradsum.settings.table import Settings
from gradsum.settings.values import port_numbers

if TYPE_CHECKING:
    from gradsum.proto.transport.authenticator import Authenticator

LINGER: Final = 500  # milliseconds to flush pending messages on close

Redeem = Callable[[bytes, str], bool]
"""Returns whether the ticket of a connection from a host is valid, and consumes it."""

_REBIND: Final = 5.0  # seconds for ZeroMQ's thread to release a port
_PAUSE: Final = 1.0  # seconds of delay that show a stopped process, or a call that held the GIL


class TicketGate:
    """Authenticates connections to a data port by single-use ticket (ZAP, RFC 27)."""

    def __init__(self, context: Context) -> None:
        self.socket = context.socket(zmq.ROUTER)
        self.socket.bind("inproc://zeromq.zap.01")

    def answer(self, redeem: Redeem) -> None:
        """Admit the waiting connections for which ``redeem(ticket, host)`` is true."""
        for _ in range(BATCH):
            try:
                request = self.socket.recv_multipart(NOW)
            except zmq.Again:
                return
            host, mechanism, ticket = request[5], request[7], request[-1]
            admitted = mechanism == b"PLAIN" and redeem(ticket, host.decode("ascii", "replace"))
            status = b"200" if admitted else b"400"
            self.socket.send_multipart([*request[:4], status, b"", b"", b""], NOW)


def _create_authenticator(context: Context, keys: Keys) -> Authenticator:
    # It loads asyncio, which would add about 10% to the time to replace a lost relay.
    from gradsum.proto.transport import authenticator

    return authenticator.Authenticator(context, keys)


class Listeners:
    """A ``data`` socket that admits by ticket, and a ``control`` socket that admits by key.

    Without a ``context`` for it, there is no control socket. Connections that no Acceptor trusts
    are closed by ``guard``. Call ``serve`` after each poll, and by ``guard.due``.

    ``ports`` replace those of ``port_range``; 0 stands for an ephemeral one. If ``unbounded``, the
    send queues have no limit.
    """

    def __init__(
        self,
        settings: Settings,
        context: Context | None,
        keys: Keys | None,
        *,
        ports: Sequence[int] = (),
        unbounded: bool = False,
        outlasts_outages: bool = False,
    ) -> None:
        self._settings = settings
        self._ports, self._unbounded = ports, unbounded
        self._outlasts_outages = outlasts_outages
        self._advertised = parse_advertised(settings.advertise, settings.port_range)
        self._authenticator: Authenticator | None = None
        self._disconnects: dict[Any, Disconnects] = {}  # by socket
        self.guard = PortGuard(timeout=max(TIMEOUT, settings.connect_timeout))
        self.data_context = new_context(settings.io_threads)  # a context has one authenticator
        self.gate = TicketGate(self.data_context)
        if context is not None and keys is not None:
            self._authenticator = _create_authenticator(context, keys)
        self.data, self.data_address = self._listen(self.data_context, DATA_LIMIT, 0)
        if context is not None:
            self.control, self.control_address = self._listen(context, CONTROL_LIMIT, 1)

    def _listen(self, context: Context, limit: int, offset: int) -> tuple[Any, Address]:
        """Bind a socket to a free port, and return the socket and its advertised address.

        Within ``port_range``, data and control ports alternate, so that a client reconnecting to a
        dead server's port never reaches the wrong kind of socket.
        """
        settings = self._settings
        if self._ports:
            ports = list(self._ports)
        elif settings.port_range is None:
            return self._bind(context, limit, 0)
        else:
            reserved = int(os.environ.get(RESERVED, 0))
            ports = [each for each in port_numbers(settings.port_range) if each != reserved]
            ports = ports[offset::2]
        for port in (*ports, *ports):  # two processes that race for a port may both fail
            try:
                return self._bind(context, limit, port)
            except ConfigError as error:
                if getattr(error.__context__, "errno", None) != errno.EADDRINUSE:
                    raise
        raise AddressUnavailable(
            f"port range {settings.port_range} is used up on {settings.bind}",
            hint="widen --port-range: each server or relay process needs two adjacent ports",
        )

    def _bind(self, context: Context, limit: int, port: int) -> tuple[Any, Address]:
        settings = self._settings
        # A call that holds the GIL delays the check of a ticket. The guard still closes strangers.
        patience = settings.stall_timeout if self._outlasts_outages else 0.0
        router, address = bind_router(
            context,
            settings.bind,
            port,
            max_message=limit,
            insecure=settings.insecure,
            heartbeat=settings.suspect,
            authenticator=self._authenticator,
            tickets=limit == DATA_LIMIT,
            handshake_timeout=max(self.guard.timeout, patience),
            outlasts_outages=self._outlasts_outages,
            unbounded=self._unbounded,
        )
        self.guard.addresses.add((address.host, address.port))
        authenticator = self._authenticator if limit == CONTROL_LIMIT else None
        self._disconnects[router] = Disconnects(router, authenticator, self._watch_connection)
        return router, self._advertised.translate(address)

    def change_keys(self, keys: Keys) -> None:
        """Close the control connections, and admit new ones at the same port by other keys."""
        if self._authenticator is None:
            self._authenticator = _create_authenticator(self.control.context, keys)
        self._authenticator.keys = keys
        endpoint = self.control.getsockopt_string(zmq.LAST_ENDPOINT)
        self.control.unbind(endpoint)
        require_keys(self.control, keys)
        deadline = time.monotonic() + _REBIND
        while True:
            try:
                self.control.bind(endpoint)
                return
            except zmq.ZMQError as error:
                if time.monotonic() > deadline:
                    text = f"cannot listen on {endpoint} again: {error.strerror}"
                    raise AddressUnavailable(text, hint="start this process again") from None
            time.sleep(0.005)

    def _watch_connection(self, descriptor: int) -> None:
        self.guard.watch(descriptor, time.monotonic())

    def register(self, poller: Poller) -> None:
        """Add the sockets that authenticate and monitor connections to ``poller``."""
        for sock in (self.gate.socket, *(each.monitor for each in self._disconnects.values())):
            poller.register(sock)

    def serve(self, ready: Collection[Any], redeem: Redeem, now: float) -> None:
        """Answer new data connections, log failed handshakes, and close those of strangers."""
        if (delay := now - self.guard.due) > _PAUSE:
            self.guard.discount_pause(delay)
        if ready:
            if self.gate.socket in ready:
                self.gate.answer(redeem)
            for disconnects in self._disconnects.values():
                if disconnects.monitor in ready:
                    disconnects.read_events()
        if now >= self.guard.due:
            self.guard.check(now)

    def note(self, router: Pipe, route: bytes) -> None:
        """Have ``take_closed`` report a connection that has just sent a message without a body."""
        self._disconnects[router.socket].note(router.find_descriptor(route), route)

    def take_closed(self) -> list[tuple[Any, bytes]]:
        """Return the socket and route of the noted connections that have closed."""
        return [(sock, route) for sock, each in self._disconnects.items() for route in each.take()]

    def close(self) -> None:
        """Close all sockets, and end ``data_context``, whose other sockets must be closed."""
        for router, disconnects in self._disconnects.items():
            disconnects.close()
            router.close(LINGER)
        self.guard.close()
        self.gate.socket.close(0)
        self.data_context.term()
        if self._authenticator is not None:
            self._authenticator.close()
