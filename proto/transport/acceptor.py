"""The accepting end of the handshake (C3), for servers, relays and table servers."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

from gradsum.proto.handshake import TICKET_BYTES, Endpoint
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.port_guard import PortGuard
from gradsum.proto.transport.send_retries import enable_send_retries


@dataclass(slots=True)
class _Admission:
    endpoints: Sequence[Endpoint]
    routes: list[bytes] = field(default_factory=list)


class Acceptor[Peer: Hashable]:
    """Assigns the connections of a data port to the peers that have tickets for them.

    ``guard`` closes the connections that it has not assigned. Not thread-safe.

    Attributes:
        bound: The peer of each proven connection and its index there, by route.
    """

    def __init__(self, data: Pipe, guard: PortGuard | None) -> None:
        self.bound: dict[bytes, tuple[Peer, int]] = {}
        self._data, self._guard = data, guard
        self._admissions: dict[Peer, _Admission] = {}
        self._issued: dict[bytes, tuple[Peer, int]] = {}  # by ticket
        self._redeemed: dict[bytes, tuple[Peer, int]] = {}  # until the proof arrives
        self._revoked: deque[bytes] = deque(maxlen=4096)  # the latest that were never used

    def admit(
        self, peer: Peer, endpoints: Sequence[Endpoint], control: tuple[Pipe, bytes] | None = None
    ) -> None:
        """Expect a connection for each endpoint.

        ``control`` is the socket and route of the request, whose connection is trusted from now on.
        """
        if control is not None:
            self._trust(peer, *control)
        self._admissions[peer] = _Admission(endpoints)
        self._issued |= {each.ticket: (peer, index) for index, each in enumerate(endpoints)}

    def redeem_ticket(self, ticket: bytes) -> bool:
        """Consume the ticket of a new connection, and return whether it was valid."""
        if ticket not in self._issued:
            return False
        self._redeemed[ticket] = self._issued.pop(ticket)
        return True

    def is_revoked(self, ticket: bytes) -> bool:
        """Return whether a ticket's peer was released while it was still connecting."""
        return ticket in self._revoked

    def bind(self, route: bytes, head: bytes, body: memoryview | None) -> tuple[Peer, int] | None:
        """Handle a message of an unassigned connection. If it is a proof, answer with this end's.

        Returns:
            The connection's peer and index, or None if the message names no redeemed ticket.

        Raises:
            ProtocolError: The proof is wrong. Anyone may have read the ticket, so that is no fault
                of its peer.
        """
        ticket = head[:TICKET_BYTES]
        if body is not None or (found := self._redeemed.get(ticket)) is None:
            return None
        peer, index = found
        admission = self._admissions[peer]
        admission.endpoints[index].verify_proof(head)
        self.bound[route] = self._redeemed.pop(ticket)
        admission.routes.append(route)
        self._trust(peer, self._data, route)
        enable_send_retries(self._data, route)
        self._data.send(admission.endpoints[index].proof, None, route)  # fails only if it is closed
        return found

    def release(self, peer: Peer, now: float) -> None:
        """Revoke a peer's tickets, ignore its connections, and have the guard close them."""
        admission = self._admissions.pop(peer)
        for route in admission.routes:
            self.bound.pop(route, None)
        for endpoint in admission.endpoints:
            if self._issued.pop(endpoint.ticket, None) is not None:
                self._revoked.append(endpoint.ticket)
            self._redeemed.pop(endpoint.ticket, None)
        if self._guard is not None:
            self._guard.release(peer, now)

    def _trust(self, peer: Peer, pipe: Pipe, route: bytes) -> None:
        if self._guard is not None:
            self._guard.trust(peer, pipe.find_descriptor(route))
