"""ServerConnections: a worker's connections to all servers of its plan, and their shared memory.

All data frames pass through this class. If a server's shared memory cannot be read, the connection
is replaced by one over TCP. Used by the I/O thread only.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Container, Iterable, Iterator
from typing import Any, Final

from gradsum.errors import ConfigError, ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.data import Header
from gradsum.proto.plans import ServerInfo
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import Context
from gradsum.settings_table import Settings
from gradsum.worker.network.connection import Connection, Received
from gradsum.worker.network.warm_memory import WarmMemory
from gradsum.worker.protocol.events import SendPush

BATCH: Final = 32
"""Most data frames to take from one server before the others have their turn."""

log = logging.getLogger("gradsum.worker")


class ServerConnections:
    """The connections, by the server's number in the plan."""

    def __init__(
        self,
        context: Context,
        poller: Poller,
        settings: Settings,
        memory: SharedMemory,
        keys: Keys | None,
        names: NameLookup | None = None,
    ) -> None:
        self._context = context
        self._poller = poller
        self._settings = settings
        self.memory = memory
        self._keys = keys
        self._names = names or NameLookup()
        self.warm = WarmMemory()
        self._connections: dict[int, Connection] = {}
        self.last = 0
        """The last generation, of all servers together: a lost one may return by another number."""

    def __iter__(self) -> Iterator[Connection]:
        return iter(list(self._connections.values()))

    def missing(self, servers: Iterable[ServerInfo], role: str = "server") -> Iterator[int]:
        """Create a connection for each server that has none, and yield the server's number. The
        sockets are opened by ``renew``. role: what keys say of these servers."""
        for info in servers:
            known = self._connections.get(info.number)
            if known is not None and known.info.incarnation != info.incarnation:
                self.drop(info.number)  # a relay has come between, or is gone (L4)
            if info.number not in self._connections:
                connection = Connection(
                    self._context,
                    info,
                    self._settings.suspect,
                    self.memory,
                    self._keys,
                    self._names,
                    self._poller,
                    self._settings.checksum,
                    role,
                )
                self._connections[info.number] = connection
                yield info.number

    def follow(self, silent: Container[int] = ()) -> None:
        """Connect to the current addresses of the servers' hosts. Names of silent servers are
        looked up again."""
        for connection in self:
            connection.follow(silent=connection.info.number in silent)

    def drop(self, server: int) -> None:
        """The server is lost. Sums received in its shared memory stay readable until they are
        stable (E5)."""
        self.memory.forget(_owner(server))
        connection = self._connections.pop(server, None)
        if connection is not None:
            connection.close()

    def renew(self, server: int, *, remote: bool = False) -> tuple[int, bool]:
        """Close a server's sockets and open new ones.

        Returns the new generation, and whether to offer shared memory to the server. remote: shared
        memory has failed, so use TCP from now on.
        """
        connection = self._connections[server]
        if remote and not connection.remote:
            connection.remote = True
            log.warning("cannot read shared memory of server %d: using TCP from now on", server)
        self.last += 1
        connection.renew(self.last)
        return self.last, not connection.remote

    def linked(self, server: int, local: bool) -> None:
        """The server has answered. local: it can read this process's memory.

        Raises ConfigError if it cannot and the setting ``transport`` requires it.
        """
        self._connections[server].local = local
        if local:
            self.memory.active = True
        elif self._settings.transport == "shm":
            raise ConfigError(
                f"server {server} shares no memory with this process (transport shm)",
                peer=f"server {server}",
                hint="run it on this host, in the same namespaces and as the same user, or set "
                "transport=auto, which uses TCP otherwise",
            )

    def transports(self) -> dict[int, str]:
        """The transport to each server: "shm" or "tcp"."""
        return {c.info.number: "shm" if c.local else "tcp" for c in self}

    def send(self, action: SendPush) -> None:
        """Send a push. Pushes to lost servers are ignored."""
        connection, flight = self._connections.get(action.server), action.flight
        if connection is None:
            return
        flight.kept = connection.send(action.header, action.payload, flight.kept, action.packed)

    def attach(self, server: int, header: Header) -> None:
        """Send the first frame of a data connection, which identifies this worker."""
        self._connections[server].send(header, None)

    def tell(self, server: int, envelope: peer.Envelope) -> None:
        """Send a control envelope. Those to lost servers are ignored."""
        if server in self._connections:
            self._connections[server].tell(envelope)

    def incarnation(self, server: int) -> int:
        """The incarnation of the server's process."""
        return self._connections[server].info.incarnation

    def generation(self, server: int) -> int:
        """The generation of the connection's sockets."""
        return self._connections[server].generation

    def receive(self, connection: Connection) -> Iterator[Received | None]:
        """Yield up to BATCH data frames. None means that the server's shared memory cannot be read:
        call ``renew`` with ``remote``."""
        for _ in range(BATCH):
            received = connection.receive()
            if received is None:
                return
            header, payload, _ = received
            if header.kind != data.PLACED_SUM:
                self.warm.hold(header, payload, time.monotonic())
                yield received
                continue
            try:
                read = self._read(connection, payload, header.length)
                yield header._replace(kind=data.SUM), read, 0
            except ProtocolError as error:
                log.warning("server %d: %s", connection.info.number, error.message)
                yield None
                return

    def _read(self, connection: Connection, place: Any, length: int) -> memoryview:
        if place is None:
            raise ProtocolError("a sum in shared memory without a reference to it")
        return self.memory.read(_owner(connection.info.number), place, length)

    def close(self) -> None:
        """Close all sockets."""
        for server in list(self._connections):
            self.drop(server)


def _owner(server: int) -> str:
    """What shared memory calls a server: a relay also shares memory with workers, by rank."""
    return f"server {server}"
