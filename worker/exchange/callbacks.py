"""Callbacks: the connections that a receiver dials, because its sender cannot connect to it.

Both ends use the sockets from which their mailbox reads, so a thread must hold the right to read.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from gradsum.proto.address import Address
from gradsum.proto.transport.listeners import LINGER
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller
from gradsum.worker.exchange.contacts import Contacts
from gradsum.worker.exchange.credentials import Credentials, Link
from gradsum.worker.exchange.dials import Dials
from gradsum.worker.exchange.lane_ends import Inlet, Outlet

CalledBack = tuple[Inlet, Pipe, bytes, memoryview | None]
"""The lane, the connection, the head and the body of a message."""


class CallbackInbox(Dials[Inlet]):
    """The receiving ends of all lanes."""

    def dial(self, link: Link, address: Address, patience: float) -> None:
        """Start the handshake of a lane, unless it has been started."""
        if link not in self.dials:
            self._start(Inlet(link, self._credentials, self._dialer.poller), address, patience)

    def receive(self, ready: Collection[Any]) -> Iterator[CalledBack]:
        """Yield the messages on those sockets that a poll has reported."""
        for socket in ready:
            if (dial := self._by_socket.get(socket)) is None or (pipe := dial.pipe) is None:
                continue
            messages = self._receive(dial)
            if not messages:
                self._hang_up_if_broken(dial)
            for _, head, body in messages:
                yield dial.end, pipe, head, body

    def close(self) -> None:
        """Close all sockets."""
        for dial in self.dials.values():
            if dial.end.pipe is not None and not dial.end.pipe.broken:
                dial.end.pipe.close(LINGER)  # for its last receipt
        self._dialer.close()


class CallbackOutbox:
    """The sending ends of all lanes, on the mailbox's listening socket.

    Attributes:
        used: The lanes of each rank that have been or will be sent a message.
        outlets: Those that have a message or a connection.
    """

    def __init__(self, credentials: Credentials, poller: Poller, contacts: Contacts) -> None:
        self.used: dict[int, set[int]] = {}
        self.outlets: dict[Link, Outlet] = {}
        self._credentials, self._poller, self._contacts = credentials, poller, contacts

    def find_outlet(self, link: Link) -> Outlet:
        """Return the sending end of a lane, and create it at its first use."""
        if link not in self.outlets:
            self.outlets[link] = Outlet(link, self._credentials, self._poller)
        return self.outlets[link]

    def send(self, link: Link, header: Any, payloads: Sequence[Any]) -> None:
        """Queue a copy of a message without blocking."""
        outlet, poller = self.find_outlet(link), self._poller
        outlet.send(header, payloads)
        poller.flush()
        pipe = outlet.pipe
        if pipe is not None and (
            outlet.is_refused or (pipe.socket, outlet.route) in poller.refused
        ):
            outlet.detach()  # only the receiver can open the next connection
            self._contacts.note_outage(link, time.monotonic(), sends=True)
        poller.refused.clear()

    def close(self) -> None:
        """Free the messages that were kept."""
        for outlet in self.outlets.values():
            outlet.backlog.messages.clear()
