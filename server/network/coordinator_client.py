"""A server's connection to the coordinator; CoordinatorProtocol says what to send."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import zmq

from gradsum.proto.address import Address
from gradsum.proto.control import CONTROL, Leave
from gradsum.proto.transport.coordinator_link import CoordinatorLink
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import NOW, Context, Socket
from gradsum.server.protocol.coordinator_protocol import CoordinatorProtocol
from gradsum.settings.table import Settings

LINGER: Final = 500  # ms for the last messages to go out at exit


class CoordinatorClient:
    """Belongs to the shard's thread. wake: ends the thread's poll; callable from any thread."""

    __slots__ = ("_link", "_names", "_poller", "_protocol", "_suspect")

    def __init__(
        self,
        context: Context,
        addresses: Sequence[Address],
        settings: Settings,
        keys: Keys | None,
        protocol: CoordinatorProtocol,
        poller: Poller,
        wake: Callable[[], object],
    ) -> None:
        self._protocol = protocol
        self._names = NameLookup(wake)
        self._suspect = settings.suspect
        self._link = CoordinatorLink(
            context,
            addresses,
            self._names,
            pulse=protocol.hello.pulse,
            heartbeat=settings.suspect,
            keys=keys,
        )
        self._poller = poller
        poller.register(self.socket)

    @property
    def socket(self) -> Socket:
        """The socket to poll."""
        return self._link.socket

    def follow(self, now: float) -> None:
        """Connect to another address if the coordinator does not answer at this one."""
        protocol = self._protocol
        welcome = protocol.welcome
        patience = max(self._suspect, 2 * welcome.heartbeat) if welcome else self._suspect
        if self._link.follow(silent=protocol.misses(now, patience)):
            protocol.moved()
        protocol.missing = self._link.missing

    def flush(self) -> None:
        """Send the outbox. Never blocks: a server may wait for an absent coordinator for days."""
        outbox = self._protocol.outbox
        if not outbox:
            return
        self._poller.used.add(self.socket)
        for message in outbox:
            with suppress(zmq.Again):
                self.socket.send(CONTROL.encode(message), NOW)
        outbox.clear()

    def hear(self, epoch: int, table: int, now: float) -> bool:
        """Take one message, False if there is none; epoch and table: the engine's current ones."""
        frames = self._poller.take(self.socket)
        if frames is not None:
            self._protocol.received(CONTROL.decode(frames[-1].buffer), epoch, table, now)
        return frames is not None

    def leave(self) -> None:
        """Tell the coordinator that this server leaves."""
        self._protocol.outbox.append(Leave("shutdown"))
        self.flush()

    def close(self) -> None:
        """Close the connection; the last messages have ``LINGER`` to go out."""
        self._names.close()
        self._poller.unregister(self.socket)
        self._link.close(LINGER)
