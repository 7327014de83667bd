"""The two ends of a lane, which outlive its connections. Neither is thread-safe.

A message is sealed once. A new connection carries the same bytes again, and the receiver's cipher
continues where it has stopped, so a nonce never has two plaintexts.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gradsum.errors import ProtocolError
from gradsum.proto.parcels import Parcel
from gradsum.proto.sealing import CorruptFrame
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller
from gradsum.worker.exchange.backlog import OVERHEAD, Backlog, Tally
from gradsum.worker.exchange.credentials import Credentials, Kind, Link


class Outlet:
    """The sending end. Its caller must flush ``poller`` after ``send`` and ``attach``.

    Attributes:
        pipe: With ``route``, the proven connection. Without one, messages are only kept.
        is_refused: Whether that connection has refused a message.
    """

    def __init__(self, link: Link, credentials: Credentials, poller: Poller) -> None:
        self.link = link
        self.parcels = credentials.create_parcels(link, poller.create_sealer, sends=True)
        self.backlog: Backlog[tuple[bytes, Any]] = Backlog()
        self.pipe: Pipe | None = None
        self.route = b""
        self.is_refused = False

    def send(self, header: Any, payloads: Sequence[Any]) -> int:
        """Queue and keep a copy of a message, and return the bytes that this takes at most."""
        pipe, route, kept, nbytes = self.pipe, self.route, self.backlog.messages, 0
        if pipe is None:  # a pump seals an unread Condenser only as it sends it
            payloads = [memoryview(each) for each in payloads]
        body: Any
        for head, body in self.parcels.encode(header, payloads):
            nbytes += body.nbytes + OVERHEAD
            if not self.parcels.is_encrypting:
                body = memoryview(bytes(body))
            if pipe is not None:
                if type(body) is not memoryview:
                    body = pipe.send_and_keep(head, body, route)
                elif not pipe.send(head, body, route):
                    self.is_refused = True
            kept.append((head, body))
        return nbytes

    def acknowledge(self, count: int) -> None:
        """Free the messages that have arrived."""
        try:
            self.backlog.acknowledge(count)
        except ProtocolError as error:
            raise ProtocolError(error.message, peer=f"rank {self.link.rank}") from None

    def attach(self, pipe: Pipe, route: bytes, received: int) -> None:
        """Continue on a new connection, after the messages that the other end has ``received``."""
        self.acknowledge(received)
        self.pipe, self.route, self.is_refused = pipe, route, False
        for head, body in self.backlog.messages:
            pipe.send(head, memoryview(body), route)

    def detach(self) -> None:
        """Stop using the connection."""
        self.pipe = None


class Inlet:
    """The receiving end.

    Attributes:
        pipe: With ``route``, the only connection whose messages may be passed to ``decode``.
    """

    def __init__(self, link: Link, credentials: Credentials, poller: Poller) -> None:
        self.link = link
        self.parcels = credentials.create_parcels(link, poller.create_sealer, sends=False)
        self.tally = Tally()
        self.pipe: Pipe | None = None
        self.route = b""
        self._credentials = credentials
        self._has_failed = False

    def attach(self, pipe: Pipe, route: bytes) -> None:
        """Continue on a connection whose handshake has stated the count of ``tally``."""
        self.pipe, self.route = pipe, route

    def detach(self) -> None:
        """Stop using the connection."""
        if self.pipe is not None and (state := self.parcels.key_state) is not None:
            self.pipe.expect((*state[:3], 0), self.route)  # the pump drops a key without a budget
        self.pipe = None

    def decode(self, head: bytes, body: memoryview | None) -> Parcel | None:
        """Return the parcel that a message completes, if any.

        Raises:
            CorruptFrame: The message is damaged, and a new connection can bring it again.
            ProtocolError: The lane has failed permanently.
        """
        if self.pipe is None or self._has_failed:  # no message may replace an invalid one
            return None
        before = self.parcels.key_state
        try:
            parcel = self.parcels.decode(head, body)
        except ProtocolError as error:
            if isinstance(error, CorruptFrame) and self.tally.reject():
                self.parcels.rewind(before)
                raise
            self._has_failed = True
            raise ProtocolError(error.message, peer=f"rank {self.link.rank}") from None
        if (state := self.parcels.key_state) is not None:
            self.pipe.expect(state, self.route)
        if self.tally.accept(0 if body is None else len(body)):
            self.send_receipt()
        return parcel

    def send_receipt(self, kind: Kind = Kind.RECEIPT) -> None:
        """Queue a note with the count. If it is lost, the next handshake states the count."""
        if self.pipe is not None:
            note = self._credentials.sign(kind, self.link, 0, self.tally.report())
            self.pipe.send(note, None, self.route)
