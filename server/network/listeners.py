"""Listeners: the two sockets of a server or relay to which workers connect."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Final

from gradsum.proto.address import Address
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import CONTROL_LIMIT, DATA_LIMIT, Context, bind_router
from gradsum.settings_table import Settings

if TYPE_CHECKING:
    from gradsum.proto.transport.authenticator import Authenticator
    from gradsum.proto.transport.disconnects import Disconnects

LINGER: Final = 500  # ms for the last messages


class Listeners:
    """``data`` and ``control``, with the addresses by which others reach them."""

    def __init__(self, settings: Settings, context: Context, keys: Keys | None) -> None:
        self._authenticator = None if keys is None else _authenticator(context, keys)
        self._disconnects: list[Disconnects] = []  # with keys: they report refusals
        self.data, data_at = self._bind(settings, context, DATA_LIMIT)
        self.control, control_at = self._bind(settings, context, CONTROL_LIMIT)
        host = settings.advertise or data_at.host
        self.data_address = Address(host, data_at.port)
        self.control_address = Address(host, control_at.port)

    def _bind(self, settings: Settings, context: Context, limit: int) -> tuple[Any, Address]:
        router, address = bind_router(
            context,
            settings.bind,
            0,
            max_message=limit,
            insecure=settings.insecure,
            heartbeat=settings.suspect,
            authenticator=self._authenticator,
        )
        if self._authenticator is not None:
            from gradsum.proto.transport.disconnects import Disconnects

            self._disconnects.append(Disconnects(router, self._authenticator))
        return router, address

    def register(self, poller: Poller) -> None:
        """Have these sockets polled."""
        for socket in (self.data, self.control, *(each.monitor for each in self._disconnects)):
            poller.register(socket)

    def take_refusals(self, events: Collection[Any]) -> None:
        """Log who was refused for its key."""
        for disconnects in self._disconnects:
            if disconnects.monitor in events:
                disconnects.take()

    def close(self) -> None:
        """Close all sockets."""
        for disconnects in self._disconnects:
            disconnects.close()
        self.data.close(LINGER)
        self.control.close(LINGER)
        if self._authenticator is not None:
            self._authenticator.close()


def _authenticator(context: Context, keys: Keys) -> Authenticator:
    """Only with keys: it imports asyncio, a tenth of the time in which a lost relay is replaced."""
    from gradsum.proto.transport.authenticator import Authenticator

    return Authenticator(context, keys)
