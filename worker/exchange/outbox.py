"""The sending half of a mailbox, for the ranks that admit this one's connections."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from gradsum.proto.address import Address
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.listeners import LINGER
from gradsum.worker.exchange.backlog import RECEIPT_BYTES
from gradsum.worker.exchange.contacts import Contacts
from gradsum.worker.exchange.credentials import Credentials, Kind, Link, Note
from gradsum.worker.exchange.dials import Dial, Dials
from gradsum.worker.exchange.lane_ends import Outlet


def apply_receipt(outlet: Outlet, note: Note | None, contacts: Contacts) -> None:
    """Handle what has come back on a lane. Anything invalid is ignored, like a lost receipt."""
    if note is not None and note.link == outlet.link and note.kind in (Kind.RECEIPT, Kind.CLOSED):
        outlet.acknowledge(note.received)
        if note.kind == Kind.CLOSED:
            contacts.note_closing(note.link, time.monotonic())


class Outbox(Dials[Outlet]):
    """Sends one lane for any thread, and shares no lock, queue or TCP stream with another outbox.

    Attributes:
        outlets: Those that have been dialed, by rank.
    """

    def __init__(
        self,
        dialer: Dialer,
        credentials: Credentials,
        contacts: Contacts,
        hurry: Callable[[], None],
    ) -> None:
        super().__init__(dialer, credentials, contacts, hurry)
        self.outlets: dict[int, Outlet] = {}
        self._unchecked = 0  # the bytes sent since the last look for receipts
        self._lock = threading.Lock()
        self._is_closed = False

    def dial(self, link: Link, address: Address, patience: float) -> None:
        """Start the handshake with a rank, unless it has been started."""
        with self._lock:
            if not self._is_closed and link.rank not in self.outlets:
                outlet = Outlet(link, self._credentials, self._dialer.poller)
                self.outlets[link.rank] = outlet
                self._start(outlet, address, patience)

    def send(self, rank: int, header: Any, payloads: Sequence[Any]) -> None:
        """Queue a copy of a message for a rank that has been dialed, without blocking."""
        with self._lock:
            if self._is_closed:
                return
            self._unchecked += self.outlets[rank].send(header, payloads)
            if self._unchecked < RECEIPT_BYTES:
                self._dialer.poller.flush()
            else:
                self._read_notes()  # its poll also flushes, so the GIL is still released once

    def check_connections(self) -> None:
        """Read the answers and receipts that have arrived, and replace failed connections."""
        with self._lock:
            if self._is_closed or not self.dials:
                return
            for dial in self._read_notes():
                self._hang_up_if_broken(dial)
            self.redial()

    def _read_notes(self) -> list[Dial[Outlet]]:
        """Handle the notes that have arrived, and return the dials that the poller has reported."""
        self._unchecked = 0
        ready = [self._by_socket[socket] for socket in self._dialer.poller.poll(0)]
        for dial in ready:
            for _, head, _ in self._receive(dial):
                apply_receipt(dial.end, self._credentials.verify(head), self._contacts)
        return ready

    def close(self) -> None:
        """Close all sockets, and free the messages that were kept."""
        with self._lock:
            self._is_closed = True
            for outlet in self.outlets.values():
                if outlet.pipe is not None and not outlet.pipe.broken:
                    outlet.pipe.close(LINGER)
                outlet.backlog.messages.clear()
            self._dialer.close()
            self._dialer.poller.close()
