"""Listeners: the two sockets of a server or relay to which workers connect."""

from __future__ import annotations

import errno
import time
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Final

from gradsum.errors import ConfigError
from gradsum.proto.address import Address
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.pipes import TicketGate
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.port_guard import PortGuard
from gradsum.proto.transport.sockets import (
    CONTROL_LIMIT,
    DATA_LIMIT,
    Context,
    bind_router,
    new_context,
)
from gradsum.settings.table import Settings
from gradsum.settings.values import port_numbers

if TYPE_CHECKING:
    from gradsum.proto.transport.authenticator import Authenticator
    from gradsum.proto.transport.disconnects import Disconnects

LINGER: Final = 500  # ms for the last messages


class Listeners:
    """``data`` and ``control``, with the addresses by which others reach them."""

    def __init__(self, settings: Settings, context: Context, keys: Keys | None) -> None:
        self._authenticator = None if keys is None else _authenticator(context, keys)
        self._disconnects: list[Disconnects] = []  # with keys: they report refusals
        self.guard = PortGuard()  # idle without keys, when anyone may join
        self.data_context = new_context(settings.io_threads)  # a context has one authenticator
        self.gate = TicketGate(self.data_context)
        self.data, data_at = self._listen(settings, self.data_context, DATA_LIMIT, 0)
        self.control, control_at = self._listen(settings, context, CONTROL_LIMIT, 1)
        host = settings.advertise or data_at.host
        self.data_address = Address(host, data_at.port)
        self.control_address = Address(host, control_at.port)

    def _listen(
        self, settings: Settings, context: Context, limit: int, offset: int
    ) -> tuple[Any, Address]:
        """Bind a free port. In a range, data and control ports alternate, so that a peer of a lost
        process never reconnects to a socket of the other kind."""
        if settings.port_range is None:
            return self._bind(settings, context, limit, 0)
        ports = port_numbers(settings.port_range)[offset::2]
        for port in (*ports, *ports):  # two processes that race for a port may both fail
            try:
                return self._bind(settings, context, limit, port)
            except ConfigError as error:
                if getattr(error.__context__, "errno", None) != errno.EADDRINUSE:
                    raise
        raise ConfigError(
            f"port range {settings.port_range} is used up on {settings.bind}",
            hint="widen --port-range: each server or relay process needs two adjacent ports",
        )

    def _bind(
        self, settings: Settings, context: Context, limit: int, port: int
    ) -> tuple[Any, Address]:
        router, address = bind_router(
            context,
            settings.bind,
            port,
            max_message=limit,
            insecure=settings.insecure,
            heartbeat=settings.suspect,
            authenticator=self._authenticator,
            tickets=limit == DATA_LIMIT,
        )
        if self._authenticator is not None:
            from gradsum.proto.transport.disconnects import Disconnects

            self.guard.addresses.add((address.host, address.port))
            authenticator = self._authenticator if limit == CONTROL_LIMIT else None
            self._disconnects.append(Disconnects(router, authenticator, self._watch_connection))
        return router, address

    def _watch_connection(self, descriptor: int) -> None:
        self.guard.watch(descriptor, time.monotonic())

    def register(self, poller: Poller) -> None:
        """Poll the sockets that admit connections."""
        for socket in (self.gate.socket, *(each.monitor for each in self._disconnects)):
            poller.register(socket)

    def take_refusals(self, events: Collection[Any]) -> None:
        """Log who was refused for its key, and pass new connections to the guard."""
        for disconnects in self._disconnects:
            if disconnects.monitor in events:
                disconnects.take()

    def close(self) -> None:
        """Close all sockets."""
        for disconnects in self._disconnects:
            disconnects.close()
        self.guard.close()
        self.data.close(LINGER)
        self.control.close(LINGER)
        self.gate.socket.close(0)
        self.data_context.term()
        if self._authenticator is not None:
            self._authenticator.close()


def _authenticator(context: Context, keys: Keys) -> Authenticator:
    """Only with keys: it imports asyncio, a tenth of the time in which a lost relay is replaced."""
    from gradsum.proto.transport.authenticator import Authenticator

    return Authenticator(context, keys)
