"""Ordered messages between workers over ZeroMQ, which transfers them while both sides compute.

A rank sends only on connections that it has dialed, and dials back whoever dials it. They have the
handshake and the protection of those to servers (C3), but no control connection: both ends derive
the permit from X25519 keys that they have gathered through the coordinator, whose journal therefore
holds no secret.

The first background message to a rank dials a second connection, so that other messages do not
queue behind such messages. Each of these two lanes keeps its own order.

The thread that waits for a message reads the socket itself, which saves a thread switch.
"""

from __future__ import annotations

import io
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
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
from gradsum.worker.exchange.outbox import Outbox

FOREGROUND: Final = 0
BACKGROUND: Final = 1
_LANES: Final = FOREGROUND, BACKGROUND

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
        outer: The numeric address that leads to ``host`` through 1:1 NAT.

    Attributes:
        addresses: Those of the other ranks.
        disconnected: The time at which the connection to a rank was found to have failed.
    """

    def __init__(
        self,
        host: str,
        settings: Settings,
        deliver: Callable[[int, Any, list[Any]], None],
        outer: str | None = None,
    ) -> None:
        self.disconnected: dict[int, float] = {}
        self.addresses: Mapping[int, Address] = {}
        self._deliver, self._host = deliver, host
        self._connect_timeout = settings.connect_timeout
        terms, self._key = read_terms(settings), X25519PrivateKey.generate()
        # The coordinator decides whether addresses other than loopback may be used without keys.
        own = replace(settings, bind=host, insecure=True, advertise=outer, port_range=None)
        is_patient = settings.carries_shards  # like the connections of Gloo and NCCL
        self._listeners = listeners = Listeners(own, None, None, outlasts_outages=is_patient)
        public = self._key.public_key().public_bytes_raw()
        self.identity, self.address = Identity(public, terms), listeners.data_address
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        # Shards are encrypted and decrypted without the GIL, on the payload threads.
        threads = count_payload_threads(settings, is_worker=True) if settings.carries_shards else 0
        new_poller = partial(create_poller, defers=settings.carries_shards, threads=threads)
        self._guarding, self._reading = Poller(self._wake), new_poller()
        listeners.register(self._guarding)
        self._inbox = Pipe(listeners.data, self._reading)
        self._acceptor: Acceptor[int] = Acceptor(self._inbox, listeners.guard)
        self._outboxes: list[Outbox] = []
        for _ in _LANES:
            context, names = listeners.data_context, NameLookup()
            dialer = Dialer(
                context, new_poller(), None, names, unbounded=True, outlasts_outages=is_patient
            )
            self._outboxes.append(Outbox(dialer, terms, self.disconnected))
        self._incoming: dict[int, list[Parcels]] = {}  # by rank and lane
        self._limited = RateLimited(log, 60.0)
        self._read_lock = threading.Lock()
        self._has_read = threading.Condition()  # wakes the threads whose messages another reads
        self._port_lock = threading.Lock()  # of the acceptor and the guard
        self._permits: dict[int, Permit] = {}  # of this end's connections
        self._arrived: deque[Received] = deque()  # kept here, so that Ctrl-C does not drop them
        self._is_closed = False

    # -- connecting ---------------------------------------------------------------------------

    def admit(self, identities: Mapping[int, Identity], expected: int) -> None:
        """Let the other ranks connect, before they learn ``address``. ``expected`` do so now."""
        open_files.reserve(2 * expected)
        own, sealers = self.identity, self._reading.create_sealer
        for rank, other in identities.items():
            shared = self._key.exchange(X25519PublicKey.from_public_bytes(other.key))
            self._permits[rank] = _derive_permit(shared, dialer=own, acceptor=other)
            check_permit(self._permits[rank], own.terms, len(_LANES), f"rank {rank}")
            permit = _derive_permit(shared, dialer=other, acceptor=own)
            endpoints = create_endpoints(permit, accepts=True, sealers=sealers)
            self._incoming[rank] = [Parcels(each, MAX_INT) for each in endpoints]
            with self._port_lock:
                self._acceptor.admit(rank, endpoints)

    def connect(self, addresses: Mapping[int, Address], ranks: Iterable[int]) -> None:
        """Keep the addresses of the ranks that have admitted this one, and dial ``ranks``."""
        self.addresses = addresses
        for rank in sorted(self._list_callers().union(ranks)):
            self.dial(rank, retries=False)

    def dial(self, rank: int, lane: int = FOREGROUND, *, retries: bool = True) -> None:
        """Start the handshake of a lane, unless it has been started or ``connect`` will do so."""
        if rank in self._outboxes[lane].connections or rank not in self.addresses:
            return
        open_files.reserve(2 * (sum(len(each.connections) for each in self._outboxes) + 1))
        address, permit = self.addresses[rank], self._permits[rank]
        if address.host == self.address.host:  # a neighbor needs no gateway
            address = Address(self._host, address.port)
        own = permit._replace(tickets=(permit.tickets[lane],))
        self._outboxes[lane].dial(rank, address, own, self._connect_timeout if retries else 0.0)

    def _list_callers(self) -> set[int]:
        with self._port_lock:
            return {rank for rank, _ in self._acceptor.bound.values()}

    def has_reached(self, rank: int) -> bool:
        """Return whether a rank has answered this one's handshake."""
        return rank in self._outboxes[FOREGROUND].proven

    def list_lanes(self, rank: int) -> list[int]:
        """Return the lanes that have been dialed to a rank."""
        return [lane for lane in _LANES if rank in self._outboxes[lane].connections]

    def await_handshakes(self, ranks: Sequence[int], timeout: float) -> list[int]:
        """Exchange proofs for up to ``timeout`` seconds, and return the unconnected ranks."""
        deadline = time.monotonic() + timeout
        while True:
            self.read(bool, _HANDSHAKE_POLL)
            self.check_connections()
            callers = self._list_callers()
            missing = [rank for rank in ranks if rank not in callers or not self.has_reached(rank)]
            if not missing or time.monotonic() > deadline:
                return missing

    def check_connections(self) -> None:
        """Verify the proofs that have arrived, and note the connections that have failed."""
        for outbox in self._outboxes:
            outbox.check_connections()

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
        self._outboxes[lane].send(rank, header, payloads)

    def read(self, ready: Callable[[], object], timeout: float) -> bool:
        """Deliver the messages that have arrived, or wait for one unless ``ready()`` is true.

        If another thread is reading, only wait for it to finish.
        Return False if the mailbox is closed or ``timeout`` seconds pass.
        """
        if not self._read_lock.acquire(blocking=False):
            with self._has_read:
                has_changed = self._has_read.wait_for(
                    lambda: ready() or not self._read_lock.locked(), timeout
                )
            return bool(has_changed)
        try:
            if ready():
                return True
            if self._is_closed:
                return False
            arrived = self._arrived
            if not arrived and self._reading.poll(int(1000 * timeout)):
                arrived.extend(self._inbox.receive())
            has_read = bool(arrived)
            while arrived:
                self._read_message(*arrived.popleft())
            return has_read
        finally:
            self._read_lock.release()
            with self._has_read:
                self._has_read.notify_all()

    def _read_message(self, route: bytes, head: bytes, body: memoryview | None) -> None:
        if route not in self._acceptor.bound:
            with self._port_lock, suppress(ProtocolError):  # the guard closes the connection
                self._acceptor.bind(route, head, body)
            self._reading.flush()
            if route in self._acceptor.bound:  # so that the caller is told of this rank's exit
                self.dial(self._acceptor.bound[route][0])
            return
        rank, lane = self._acceptor.bound[route]
        parcels = self._incoming[rank][lane]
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

    def close(self) -> None:
        """Close all sockets. No thread may be in ``guard_port``."""
        with self._read_lock:
            self._is_closed = True
            for outbox in self._outboxes:
                outbox.close()
            self._reading.close()
            self._guarding.close()
            self._listeners.close()
            os.close(self._wake)


def _derive_permit(shared: bytes, *, dialer: Identity, acceptor: Identity) -> Permit:
    """Return the permit of one direction, which only the two ranks can compute."""
    label = b"gradsum 3 exchange" + dialer.key + acceptor.key
    nbytes = len(_LANES) * (TICKET_BYTES + 2 * SECRET_BYTES)
    material = HKDF(SHA256(), nbytes, None, label).derive(shared)
    return issue_permit(acceptor.terms, dialer.terms, len(_LANES), io.BytesIO(material).read)
