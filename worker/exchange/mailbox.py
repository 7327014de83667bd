"""Ordered messages between workers over ZeroMQ, which transfers them while both sides compute.

A connection carries messages in one direction. Their sender dials it, and a rank dials back whoever
dials it. If a firewall or NAT keeps a sender from that, the receiver dials a callback instead. It
does so at the start, since the sender could not ask for one.

The connections have the handshake and the protection of those to servers (C3), but no control
connection: both ends derive the permit from X25519 keys that they have gathered through the
coordinator, whose journal therefore holds no secret.

A lane is a connection with an order of its own, which is opened at its first message. Background
messages have one, so that others do not queue behind them, and sums spread over several.

The thread that waits for a message reads the socket itself, which saves a thread switch.
"""

from __future__ import annotations

import io
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from gradsum.errors import ProtocolError
from gradsum.log import RateLimited
from gradsum.proto.address import Address
from gradsum.proto.handshake import (
    SECRET_BYTES,
    TICKET_BYTES,
    Permit,
    Terms,
    check_permit,
    create_endpoints,
    issue_permit,
    read_terms,
)
from gradsum.proto.limits import MAX_INT
from gradsum.proto.parcels import Parcels
from gradsum.proto.transport.acceptor import Acceptor
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.listeners import Listeners
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller, Received
from gradsum.proto.transport.pump import create_poller
from gradsum.settings.table import Settings
from gradsum.system import open_files
from gradsum.system.payload_threads import count_payload_threads
from gradsum.worker.exchange.callbacks import CallbackInbox, CallbackOutbox
from gradsum.worker.exchange.dials import Dial
from gradsum.worker.exchange.outbox import Outbox

FOREGROUND: Final = 0
BACKGROUND: Final = 1
SUM_LANES: Final = range(2, 18)
_LANES: Final = FOREGROUND, BACKGROUND, *SUM_LANES
_CALLBACKS: Final = len(_LANES)  # the index of the first callback among the tickets of a permit
_TICKETS: Final = 2 * len(_LANES)
_CALL_BACK: Final = "call back"  # asks for the callback of a further lane

_HANDSHAKE_POLL: Final = 0.002  # seconds between looks at both pollers while connecting

log = logging.getLogger("gradsum.security")


class Identity(NamedTuple):
    """What other ranks need to derive the permits for a mailbox. None of it is secret."""

    key: bytes
    terms: Terms


class Mailbox:
    """A listening socket and connections to the peers that are in use.

    One thread calls ``guard_port`` from the start, and any may send and read. A ProtocolError
    names its rank in ``peer``, and leaves the mailbox unusable.

    Args:
        host: The numeric address to listen on.
        settings: The worker's settings.
        deliver: Called by ``read`` with the sender, the header and the payloads of each message.
        ports: The first free one of them is used, or else an ephemeral port.

    Attributes:
        address: The one that it listens on.
        addresses: Those at which the other ranks are reached.
        disconnected: The time at which the connection to a rank was found to have failed.
    """

    def __init__(
        self,
        host: str,
        settings: Settings,
        deliver: Callable[[int, Any, list[Any]], None],
        ports: Sequence[int] = (),
    ) -> None:
        self.disconnected: dict[int, float] = {}
        self.addresses: Mapping[int, Address] = {}
        self._deliver = deliver
        is_patient = settings.carries_calls  # like the connections of Gloo and NCCL
        self._patience = settings.connect_timeout  # seconds for which a failed dial is repeated
        if is_patient:  # the first message to a rank may fall into an outage
            self._patience = max(self._patience, settings.stall_timeout)
        terms, self._key = read_terms(settings), X25519PrivateKey.generate()
        # The coordinator decides whether addresses other than loopback may be used without keys.
        own = replace(settings, bind=host, insecure=True, advertise=None)
        self._listeners = listeners = Listeners(
            own, None, None, ports=(*ports, 0), unbounded=True, outlasts_outages=is_patient
        )
        public = self._key.public_key().public_bytes_raw()
        self.identity, self.address = Identity(public, terms), listeners.data_address
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._wake_reader = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        # Shards are encrypted and decrypted without the GIL, on the payload threads.
        threads = count_payload_threads(settings, is_worker=True) if settings.carries_calls else 0
        new_poller = partial(create_poller, defers=settings.carries_calls, threads=threads)
        self._guarding, self._reading = Poller(self._wake), new_poller(self._wake_reader)
        listeners.register(self._guarding)
        self._inbox = Pipe(listeners.data, self._reading)
        self._acceptor: Acceptor[int] = Acceptor(self._inbox, listeners.guard)

        def new_dialer(poller: Poller) -> Dialer:
            context, names = listeners.data_context, NameLookup()
            return Dialer(context, poller, None, names, unbounded=True, outlasts_outages=is_patient)

        lost = self.disconnected
        self._outboxes = [Outbox(new_dialer(new_poller()), terms, lost) for _ in _LANES]
        self._callback_dialer = new_dialer(self._reading)
        self._callback_inboxes = [CallbackInbox(self._callback_dialer, terms, lost) for _ in _LANES]
        self._callback_outboxes = [CallbackOutbox(self._inbox, self._reading, lost) for _ in _LANES]
        self._closed_ranks: Collection[int] = ()
        self._accepted: dict[int, list[Parcels]] = {}  # by rank and ticket
        self._limited = RateLimited(log, 60.0)
        self._read_lock = threading.Lock()
        self._reader: int | None = None  # the thread that holds it
        self._turn = threading.Lock()  # held by a thread that asks the reader to make way
        self._has_read = threading.Condition()  # wakes the threads whose messages another reads
        self._port_lock = threading.Lock()  # of the acceptor and the guard
        self._permits: dict[int, Permit] = {}  # of this end's connections
        self._arrived: deque[Received] = deque()  # kept here, so that Ctrl-C does not drop them
        self._called_back: deque[tuple[int, int, bytes, memoryview | None]] = deque()
        self._is_closed = False

    # -- connecting ---------------------------------------------------------------------------

    def admit(self, identities: Mapping[int, Identity], expected: int) -> None:
        """Let the other ranks connect, before they learn ``address``. ``expected`` do so now."""
        open_files.reserve(2 * expected)
        own, sealers = self.identity, self._reading.create_sealer
        for rank, other in identities.items():
            shared = self._key.exchange(X25519PublicKey.from_public_bytes(other.key))
            self._permits[rank] = _derive_permit(shared, dialer=own, acceptor=other)
            check_permit(self._permits[rank], own.terms, _TICKETS, f"rank {rank}")
            permit = _derive_permit(shared, dialer=other, acceptor=own)
            endpoints = create_endpoints(permit, accepts=True, sealers=sealers)
            self._accepted[rank] = [Parcels(each, MAX_INT) for each in endpoints]
            with self._port_lock:
                self._acceptor.admit(rank, endpoints)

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
        ranks = set(ranks)
        with self._displace_reader():
            self._closed_ranks, self.addresses = closed, addresses
            for rank in called_back:
                self._call_back(rank, FOREGROUND, retries=rank not in ranks)
            for rank in sorted(self._list_callers().union(ranks)):
                self.dial(rank, retries=rank not in ranks)
            for rank in closed:  # they may have called before their addresses were known
                for message in self._outboxes[FOREGROUND].take_early(rank):
                    self.send(rank, *message)

    def dial(self, rank: int, lane: int = FOREGROUND, *, retries: bool = True) -> None:
        """Start the handshake of a lane, unless it has been started or ``connect`` will do so."""
        if rank in self._outboxes[lane].connections or rank not in self.addresses:
            return
        if rank not in self._closed_ranks:
            self._outboxes[lane].dial(rank, self._prepare_dial(rank, lane, retries))
        elif rank not in self._callback_outboxes[lane].used:
            self._callback_outboxes[lane].used.add(rank)
            if lane != FOREGROUND:
                self.send(rank, (_CALL_BACK, lane))

    def _call_back(self, rank: int, lane: int, *, retries: bool = True) -> None:
        dial = self._prepare_dial(rank, _CALLBACKS + lane, retries)
        self._callback_inboxes[lane].dial(rank, dial)

    def _prepare_dial(self, rank: int, ticket: int, retries: bool) -> Dial:
        dialed = sum(len(each.connections) for each in (*self._outboxes, *self._callback_inboxes))
        open_files.reserve(2 * (dialed + 1))
        permit = self._permits[rank]
        permit = permit._replace(tickets=(permit.tickets[ticket],))
        retry_until = time.monotonic() + self._patience if retries else 0.0
        return Dial(self.addresses[rank], permit, retry_until)

    def _list_callers(self) -> set[int]:
        with self._port_lock:
            return {rank for rank, ticket in self._acceptor.bound.values() if ticket < _CALLBACKS}

    def has_reached(self, rank: int) -> bool:
        """Return whether this rank has a proven connection on which it can send to another."""
        if rank in self._closed_ranks:
            return rank in self._callback_outboxes[FOREGROUND].proven
        return rank in self._outboxes[FOREGROUND].proven

    def list_lanes(self, rank: int) -> list[int]:
        """Return the lanes that have been dialed to a rank."""
        if rank in self._closed_ranks:
            return [lane for lane in _LANES if rank in self._callback_outboxes[lane].used]
        return [lane for lane in _LANES if rank in self._outboxes[lane].connections]

    def is_sending(self, rank: int) -> bool:
        """Return whether a message has not yet reached the machine of a rank."""
        outboxes = self._callback_outboxes if rank in self._closed_ranks else self._outboxes
        return any(each.is_sending(rank) for each in outboxes)

    def await_handshakes(self, ranks: Sequence[int], timeout: float) -> list[int]:
        """Exchange proofs for up to ``timeout`` seconds, and return the unconnected ranks."""
        deadline = time.monotonic() + timeout
        while True:
            self.read(bool, _HANDSHAKE_POLL)
            self.check_connections()
            callers = self._list_callers().union(self._callback_inboxes[FOREGROUND].proven)
            missing = [rank for rank in ranks if rank not in callers or not self.has_reached(rank)]
            if not missing or time.monotonic() > deadline:
                return missing

    def check_connections(self) -> None:
        """Verify the proofs that have arrived, and note the connections that have failed."""
        for outbox in self._outboxes:
            outbox.check_connections()
        if any(inbox.list_failed() for inbox in self._callback_inboxes):
            with self._displace_reader():
                for inbox in () if self._is_closed else self._callback_inboxes:
                    inbox.check_connections()

    def stop_dialing(self, rank: int) -> None:
        """Make no further attempt to connect to a rank that has exited."""
        for each in (*self._outboxes, *self._callback_inboxes):
            each.stop_retries(rank)

    def guard_port(self, timeout: float) -> None:
        """Admit or refuse new connections for ``timeout`` seconds, or until ``interrupt``."""
        listeners, deadline = self._listeners, time.monotonic() + timeout
        while True:
            left = min(deadline, listeners.guard.due) - time.monotonic()
            ready = self._guarding.poll(max(int(1000 * left) + 1, 0))
            with self._port_lock:
                listeners.serve(ready, self._redeem_ticket, now := time.monotonic())
            if now >= deadline or self._wake in ready:
                return

    def interrupt(self) -> None:
        """Make ``guard_port`` return."""
        os.eventfd_write(self._wake, 1)

    def _redeem_ticket(self, ticket: bytes, host: str) -> bool:
        is_valid = self._acceptor.redeem_ticket(ticket)
        if not is_valid and not self._acceptor.is_revoked(ticket):
            text = "refused a connection from %s to this worker: it has no valid ticket"
            self._limited.log(logging.WARNING, "ticket", text, host)
        return is_valid

    # -- messages -----------------------------------------------------------------------------

    def send(
        self, rank: int, header: Any, payloads: Sequence[Any] = (), lane: int = FOREGROUND
    ) -> None:
        """Queue a copy of a message without blocking."""
        self.dial(rank, lane)
        if rank not in self._closed_ranks:
            self._outboxes[lane].send(rank, header, payloads)
            return
        with self._displace_reader():
            if not self._is_closed:
                self._callback_outboxes[lane].send(rank, header, payloads)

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

    def _end_reading(self) -> None:
        self._reader = None
        self._read_lock.release()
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
                has_changed = self._has_read.wait_for(
                    lambda: ready() or not self._read_lock.locked(), timeout
                )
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
                if self._callback_inboxes[FOREGROUND].connections:
                    self._receive_callbacks(sockets)
            has_read = bool(arrived or called_back or sockets)
            while arrived:
                self._read_message(*arrived.popleft())
            while called_back:
                self._read_callback(*called_back.popleft())
            return has_read
        finally:
            self._end_reading()

    def _read_message(self, route: bytes, head: bytes, body: memoryview | None) -> None:
        if route not in self._acceptor.bound:
            self._accept(route, head, body)
            return
        rank, ticket = self._acceptor.bound[route]
        parcels = self._accepted[rank][ticket]
        try:
            parcel = parcels.decode(head, body)
        except ProtocolError as error:
            with self._port_lock:
                del self._acceptor.bound[route]  # no later message may take the place of this one
            raise ProtocolError(error.message, peer=f"rank {rank}") from None
        if (state := parcels.key_state) is not None:
            self._inbox.expect(state, route)
        if parcel is not None:
            self._deliver(rank, *parcel)

    def _accept(self, route: bytes, head: bytes, body: memoryview | None) -> None:
        with self._port_lock, suppress(ProtocolError):  # the guard closes the connection
            self._acceptor.bind(route, head, body)
        self._reading.flush()
        if route not in self._acceptor.bound:
            return
        rank, ticket = self._acceptor.bound[route]
        if ticket < _CALLBACKS:
            self.dial(rank)  # so that the caller is told of this rank's exit
        else:
            outbox = self._callback_outboxes[ticket - _CALLBACKS]
            outbox.attach(rank, route, self._accepted[rank][ticket])

    def _receive_callbacks(self, sockets: Collection[Any]) -> None:
        for lane, inbox in enumerate(self._callback_inboxes):
            self._called_back.extend((lane, *message) for message in inbox.receive(sockets))

    def _read_callback(self, lane: int, rank: int, head: bytes, body: memoryview | None) -> None:
        parcel = self._callback_inboxes[lane].decode(rank, head, body)
        if parcel is None:
            return
        self.dial(rank)  # so that the sender is told of this rank's exit
        if parcel[0][0] == _CALL_BACK:
            self._call_back(rank, parcel[0][1])
        else:
            self._deliver(rank, *parcel)

    def close(self) -> None:
        """Close all sockets. No thread may be in ``guard_port``."""
        with self._displace_reader():
            self._is_closed = True
            for outbox in self._outboxes:
                outbox.close()
            self._callback_dialer.close()
            self._reading.close()
            self._guarding.close()
            self._listeners.close()
            os.close(self._wake)
        with self._turn:
            os.close(self._wake_reader)


def _derive_permit(shared: bytes, *, dialer: Identity, acceptor: Identity) -> Permit:
    """Return the permit of one direction, which only the two ranks can compute."""
    label = b"gradsum 3 exchange" + dialer.key + acceptor.key
    nbytes = _TICKETS * (TICKET_BYTES + 2 * SECRET_BYTES)
    material = HKDF(SHA256(), nbytes, None, label).derive(shared)
    return issue_permit(acceptor.terms, dialer.terms, _TICKETS, io.BytesIO(material).read)
