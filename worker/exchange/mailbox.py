"""Ordered messages between workers over ZeroMQ, which transfers them while both sides compute.

A connection carries messages in one direction. Their sender dials it, and a rank dials back whoever
dials it. If a firewall or NAT keeps a sender from that, the receiver dials a callback instead. It
does so at the start, since the sender could not ask for one.

A lane has a connection and an order of its own, and is opened at its first message. Background
messages have one, so that others do not queue behind them, and sums spread over several.

The connections have the protection of those to servers (C3). If one breaks, the end that has dialed
it dials again, and the sender repeats what the receiver lacks (backlog.py).

The thread that waits for a message reads the socket itself, which saves a thread switch.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

from gradsum.errors import ConfigError
from gradsum.log import RateLimited
from gradsum.proto.address import Address
from gradsum.proto.handshake import read_terms
from gradsum.proto.sealing import CorruptFrame
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller, Received
from gradsum.proto.transport.pump import create_poller
from gradsum.proto.transport.send_retries import enable_send_retries
from gradsum.settings.table import Settings
from gradsum.system import open_files
from gradsum.system.payload_threads import count_payload_threads
from gradsum.worker.exchange.backlog import RECEIPT_DELAY
from gradsum.worker.exchange.callbacks import CallbackInbox, CallbackOutbox, CalledBack
from gradsum.worker.exchange.contacts import Contacts
from gradsum.worker.exchange.credentials import Credentials, Identity, Kind, Link
from gradsum.worker.exchange.lane_ends import Inlet, Outlet
from gradsum.worker.exchange.outbox import Outbox, apply_receipt
from gradsum.worker.exchange.port import Port

FOREGROUND: Final = 0
BACKGROUND: Final = 1
SUM_LANES: Final = range(2, 18)
_CALL_BACK: Final = "call back"  # asks for the callback of a further lane

_HANDSHAKE_POLL: Final = 0.002  # seconds between looks at both pollers while connecting

log = logging.getLogger("gradsum.worker")


class Mailbox:
    """A listening socket and connections to the peers that are in use.

    One thread alternates ``port.guard``, ``read`` and ``check_connections`` from the start, and
    any may send and read. A ProtocolError names its rank in ``peer``, and leaves the mailbox
    unusable.

    Args:
        host: The numeric address to listen on.
        settings: The worker's settings.
        deliver: Called by ``read`` with the sender, the header and the payloads of each message.
        ports: The first free one of them is used, or else an ephemeral port.

    Attributes:
        address: The one that it listens on.
        addresses: Those at which the other ranks are reached.
        contacts: The state of the connections to each rank.
    """

    def __init__(
        self,
        host: str,
        settings: Settings,
        deliver: Callable[[int, Any, list[Any]], None],
        ports: Sequence[int] = (),
    ) -> None:
        self.contacts = Contacts()
        self.addresses: Mapping[int, Address] = {}
        self._deliver, self._settings = deliver, settings
        self._patience = settings.connect_timeout  # seconds for which a failed dial is repeated
        if settings.carries_calls:  # the first message to a rank may fall into an outage
            self._patience = max(self._patience, settings.stall_timeout)
        self._credentials = credentials = Credentials(read_terms(settings))
        self.port = port = Port(host, settings, credentials, ports)
        self.identity, self.address = credentials.identity, port.listeners.data_address
        self._wake_reader = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._wake_lock = threading.RLock()
        # Shards are encrypted and decrypted without the GIL, on the payload threads.
        threads = count_payload_threads(settings, is_worker=True) if settings.carries_calls else 0
        self._new_poller = partial(create_poller, defers=settings.carries_calls, threads=threads)
        self._reading = self._new_poller(self._wake_reader)
        self._inbox = Pipe(port.listeners.data, self._reading)
        self._outboxes: dict[int, Outbox] = {}  # by lane; a change replaces the dictionary
        self._outboxes_lock = threading.Lock()
        dialer = self._create_dialer(self._reading)
        self._callback_inbox = CallbackInbox(dialer, credentials, self.contacts, port.hurry)
        self._callback_outbox = CallbackOutbox(credentials, self._reading, self.contacts)
        self._closed_ranks: Collection[int] = ()
        self._early: list[tuple[int, Any, list[bytes], int]] = []  # sent before ``connect``
        self._inlets: dict[Link, Inlet] = {}  # of the lanes that their senders dial
        self._routes: dict[Link, bytes] = {}  # the current connection of each accepted link
        self._ends: dict[bytes, Inlet | Outlet] = {}  # by those routes
        self._unreported: set[Inlet] = set()  # those that may owe a receipt
        self._receipts_due = 0.0
        self._limited = RateLimited(log, 60.0)
        self._read_lock = threading.Lock()
        self._reader: int | None = None  # the thread that holds it
        self._turn = threading.Lock()  # held by a thread that asks the reader to make way
        self._has_read = threading.Condition()  # wakes the threads whose messages another reads
        self._waiters = 0  # the number of those threads
        self._arrived: deque[Received] = deque()  # kept here, so that Ctrl-C does not drop them
        self._called_back: deque[CalledBack] = deque()
        self._is_closed = False

    def _create_dialer(self, poller: Poller) -> Dialer:
        return Dialer(
            self.port.listeners.data_context,
            poller,
            None,
            NameLookup(),
            unbounded=True,
            outlasts_outages=self._settings.carries_calls,  # like those of Gloo and NCCL
            keepalive=self._settings.suspect,
        )

    # -- connecting ---------------------------------------------------------------------------

    def admit(self, identities: Mapping[int, Identity], expected: int) -> None:
        """Let the other ranks connect, before they learn ``address``. ``expected`` do so now."""
        open_files.reserve(2 * expected)
        self._credentials.admit(identities)

    def connect(
        self,
        addresses: Mapping[int, Address],
        ranks: Iterable[int],
        *,
        closed: Collection[int] = (),
        called_back: Iterable[int] = (),
    ) -> None:
        """Keep the addresses of the ranks that have admitted this one, and dial ``ranks``.

        Args:
            addresses: Those of all other ranks.
            ranks: The ranks that are connected now, and not at their first message.
            closed: The ranks that this one cannot dial, and that call it back.
            called_back: The ranks that have this one among their ``closed``.
        """
        with self._displace_reader():
            self._closed_ranks, self.addresses = closed, addresses
            for rank in called_back:
                self._call_back(rank, FOREGROUND)
            for rank in sorted(self.contacts.heard.union(ranks)):
                self.dial(rank)
            early, self._early = self._early, []
            for message in early:  # answers to ranks that called before their addresses were known
                self.send(*message)

    def dial(self, rank: int, lane: int = FOREGROUND) -> None:
        """Start the handshake of a lane, unless it has been started or ``connect`` will do so."""
        if rank not in self.addresses:
            return
        if rank in self._closed_ranks:
            if lane not in (used := self._callback_outbox.used.setdefault(rank, set())):
                used.add(lane)
                if lane != FOREGROUND:
                    self.send(rank, (_CALL_BACK, lane))
            return
        outbox = self._outboxes.get(lane) or self._create_outbox(lane)
        if outbox is not None and rank not in outbox.outlets:
            self._reserve_files()
            outbox.dial(Link(rank, lane, False), self.addresses[rank], self._patience)

    def _create_outbox(self, lane: int) -> Outbox | None:
        """Return the outbox of a lane that was unused, or None if the mailbox is closed."""
        with self._outboxes_lock:
            if not self._is_closed and lane not in self._outboxes:
                try:
                    dialer = self._create_dialer(self._new_poller())
                except OSError as error:
                    text = f"cannot open a connection to another rank: {error.strerror}"
                    raise ConfigError(text, hint=open_files.REMEDY) from None
                outbox = Outbox(dialer, self._credentials, self.contacts, self.port.hurry)
                self._outboxes = self._outboxes | {lane: outbox}
            return self._outboxes.get(lane)

    def _call_back(self, rank: int, lane: int) -> None:
        self._reserve_files()
        self._callback_inbox.dial(Link(rank, lane, True), self.addresses[rank], self._patience)

    def _reserve_files(self) -> None:
        dialed = sum(len(each.dials) for each in self._outboxes.values())
        open_files.reserve(2 * (dialed + len(self._callback_inbox.dials) + 1))

    def list_lanes(self, rank: int) -> list[int]:
        """Return the lanes that have been dialed to a rank."""
        if rank in self._closed_ranks:
            return sorted(self._callback_outbox.used.get(rank, ()))
        return sorted(lane for lane, each in self._outboxes.items() if rank in each.outlets)

    def is_sending(self, rank: int) -> bool:
        """Return whether a rank has not yet acknowledged a message."""
        lanes = self.list_lanes(rank)
        if rank in self._closed_ranks:
            outlets = [self._callback_outbox.outlets.get(Link(rank, n, True)) for n in lanes]
        else:
            outlets = [self._outboxes[lane].outlets[rank] for lane in lanes]
        return any(each is not None and each.backlog.messages for each in outlets)

    def await_handshakes(self, ranks: Sequence[int], timeout: float) -> list[int]:
        """Exchange proofs for up to ``timeout`` seconds, and return the unconnected ranks."""
        deadline = time.monotonic() + timeout
        while True:
            self.read(bool, _HANDSHAKE_POLL)
            self.check_connections()
            connected = self.contacts.heard & self.contacts.reached
            missing = [rank for rank in ranks if rank not in connected]
            if not missing or time.monotonic() > deadline:
                return missing

    def check_connections(self) -> None:
        """Read the answers and receipts that have arrived, and replace failed connections."""
        for outbox in self._outboxes.values():
            outbox.check_connections()
        if self._callback_inbox.is_due():
            with self._displace_reader():
                if not self._is_closed:
                    self._callback_inbox.redial()

    # -- messages -----------------------------------------------------------------------------

    def send(
        self, rank: int, header: Any, payloads: Sequence[Any] = (), lane: int = FOREGROUND
    ) -> None:
        """Queue a copy of a message without blocking."""
        outbox = self._outboxes.get(lane)
        if outbox is not None and rank in outbox.outlets:
            outbox.send(rank, header, payloads)
            return
        if (
            rank not in self.addresses
        ):  # only a reader answers so early, and ``connect`` waits for it
            self._early.append((rank, header, list(map(bytes, payloads)), lane))
            return
        self.dial(rank, lane)
        if rank in self._closed_ranks:
            with self._displace_reader():
                if not self._is_closed:
                    self._callback_outbox.send(Link(rank, lane, True), header, payloads)
        elif not self._is_closed:
            self._outboxes[lane].send(rank, header, payloads)

    @contextmanager
    def _displace_reader(self) -> Iterator[None]:
        """Give this thread the sockets of ``read``, and end the wait of a thread that has them."""
        thread = threading.get_ident()
        if self._reader == thread:  # it is answering a message
            yield
            return
        with self._turn:
            if not self._read_lock.acquire(blocking=False):
                if not self._is_closed:
                    os.eventfd_write(self._wake_reader, 1)
                self._read_lock.acquire()
        try:
            self._reader = thread
            yield
        finally:
            self._end_reading()

    def wake_reader(self) -> None:
        """End the wait of the threads in ``read``, or else the next one."""
        # A signal handler may run here and close the mailbox. So the lock is reentrant, no reader
        # needs it, and the descriptor may be -1.
        with self._wake_lock, suppress(OSError, ValueError):
            os.eventfd_write(self._wake_reader, 1)

    def _end_reading(self) -> None:
        self._reader = None
        self._read_lock.release()
        # A waiter is counted before it looks at the lock, so one of the two sees the other.
        if self._waiters:
            with self._has_read:
                self._has_read.notify_all()

    def read(self, ready: Callable[[], object], timeout: float) -> bool:
        """Deliver the messages that have arrived, or wait for one unless ``ready()`` is true.

        If another thread is reading, only wait for it to finish.
        Return False if the mailbox is closed or ``timeout`` seconds pass.
        """
        if self._turn.locked():  # a sender goes first
            with self._turn:
                pass
        if not self._read_lock.acquire(blocking=False):
            with self._has_read:
                self._waiters += 1
                try:
                    has_changed = self._has_read.wait_for(
                        lambda: ready() or not self._read_lock.locked(), timeout
                    )
                finally:
                    self._waiters -= 1
            return bool(has_changed)
        try:
            self._reader = threading.get_ident()
            if ready():
                return True
            if self._is_closed:
                return False
            arrived, called_back, sockets = self._arrived, self._called_back, None
            if not (arrived or called_back):
                sockets = self._reading.poll(int(1000 * timeout))
            if sockets:
                arrived.extend(self._inbox.receive())
                if self._callback_inbox.dials:
                    called_back.extend(self._callback_inbox.receive(sockets))
            has_read = bool(arrived or called_back or sockets)
            while arrived:
                self._read_message(*arrived.popleft())
            while called_back:
                self._read_callback(*called_back.popleft())
            if self._unreported and time.monotonic() >= self._receipts_due:
                self._send_receipts()
            return has_read
        finally:
            self._end_reading()

    def _read_message(self, route: bytes, head: bytes, body: memoryview | None) -> None:
        end = self._ends.get(route)
        if isinstance(end, Inlet):
            self._decode(end, head, body)
        elif end is not None:
            apply_receipt(end, self._credentials.verify(head), self.contacts)
        elif body is None:
            self._accept(route, head)

    def _read_callback(
        self, inlet: Inlet, pipe: Pipe, head: bytes, body: memoryview | None
    ) -> None:
        if inlet.pipe is pipe:
            self.dial(inlet.link.rank)  # so that the sender is told of this rank's exit
            self._decode(inlet, head, body)

    def _decode(self, inlet: Inlet, head: bytes, body: memoryview | None) -> None:
        link = inlet.link
        try:
            parcel = inlet.decode(head, body)
        except CorruptFrame as error:
            text = "rank %d will send a message again, since %s; if this repeats, check the network"
            self._limited.log(logging.WARNING, "damage", text, link.rank, error.message)
            if link.is_callback:
                self._callback_inbox.hang_up(self._callback_inbox.dials[link])
            else:
                self._unbind(link)
                self.port.hang_up(link)
            return
        if not self._unreported:
            self._receipts_due = time.monotonic() + RECEIPT_DELAY
        self._unreported.add(inlet)
        if parcel is None:
            return
        if link.is_callback and parcel[0][0] == _CALL_BACK:
            self._call_back(link.rank, parcel[0][1])
        else:
            self._deliver(link.rank, *parcel)

    def _send_receipts(self) -> None:
        while self._unreported:
            self._unreported.pop().send_receipt()
        self._reading.flush()
        self._reading.refused.clear()

    def _accept(self, route: bytes, proof: bytes) -> None:
        """Move a lane to a new connection, if its proof is valid."""
        if (note := self.port.accept_proof(proof)) is None:
            return
        link, pipe = note.link, self._inbox
        # Messages of the earlier connection may still be queued. The answer does not count them,
        # so their sender will repeat them, and they must be ignored from here on.
        self._unbind(link)
        self.port.trust(link, pipe.find_descriptor(route))
        enable_send_retries(pipe, route)
        answer = partial(self._credentials.sign, Kind.ANSWER, link, note.attempt)
        end: Inlet | Outlet
        if link.is_callback:
            end = self._callback_outbox.find_outlet(link)
            pipe.send(answer(), None, route)
            end.attach(pipe, route, note.received)
        else:
            if link not in self._inlets:
                self._inlets[link] = Inlet(link, self._credentials, self._reading)
            end = self._inlets[link]
            pipe.send(answer(end.tally.report()), None, route)
            end.attach(pipe, route)
        self._routes[link], self._ends[route] = route, end
        self._reading.flush()
        self.contacts.note_proof(link, sends=link.is_callback)
        if not link.is_callback:
            self.dial(link.rank)  # so that the caller is told of this rank's exit

    def _unbind(self, link: Link) -> None:
        if link in self._routes:
            self._ends.pop(self._routes.pop(link)).detach()

    def close(self) -> None:
        """Close all sockets. No thread may be in ``port.guard``."""
        with self._displace_reader():
            with self._outboxes_lock:
                self._is_closed = True
            # Without this note, the senders would take the end of a connection for a reset.
            called_back = (dial.end for dial in self._callback_inbox.dials.values())
            for inlet in (*self._inlets.values(), *called_back):
                inlet.send_receipt(Kind.CLOSED)
            self._reading.flush()
            for outbox in self._outboxes.values():
                outbox.close()
            self._callback_inbox.close()
            self._callback_outbox.close()
            self._reading.close()
            self.port.close()
        with self._turn, self._wake_lock:
            os.close(self._wake_reader)
            self._wake_reader = -1
