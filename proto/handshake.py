"""The decisions of the handshake that opens a data connection (C3). No I/O.

The end that dials states its Terms over an authenticated channel. The end that accepts answers
with a Permit: the protection that satisfies both, and a ticket and two secrets for each connection.
The ticket admits the connection, but is sent in plaintext, so both ends then prove that they know
their secret. transport/acceptor.py and transport/dialer.py carry this out on sockets.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Callable
from typing import Final, NamedTuple

from gradsum.errors import ConfigError, ProtocolError
from gradsum.proto.ciphers import SealerFactory, create_sealer, list_ciphers
from gradsum.proto.condensing import NOTHING, find_level
from gradsum.proto.sealing import Checksum, Cipher, Protection
from gradsum.settings.table import Settings

TICKET_BYTES: Final = 16
SECRET_BYTES: Final = 32


class Terms(NamedTuple):
    """The protection that one end requires, and the ciphers that it allows, the best first.

    Without keys there are no ciphers. ``condensing`` is the highest level that it allows.
    """

    encrypt: bool = False
    checksum: bool = False
    ciphers: tuple[str, ...] = ()
    condensing: int = NOTHING


class Ticket(NamedTuple):
    """The credential of one data connection. The dialer seals with ``up``, the acceptor with
    ``down``."""

    ticket: bytes
    up: bytes
    down: bytes

    def __repr__(self) -> str:
        return "Ticket(...)"  # keeps the secrets out of tracebacks that show local variables


class Permit(NamedTuple):
    """The acceptor's answer to Terms. An empty ``cipher`` means that nothing is encrypted."""

    tickets: tuple[Ticket, ...]
    cipher: str
    checksum: bool
    condensing: int = NOTHING


def read_terms(settings: Settings) -> Terms:
    """Return the terms of a process with these settings."""
    level = find_level(settings.condense)
    if settings.keys is None:
        return Terms(checksum=settings.checksum, condensing=level)
    return Terms(settings.encrypt, settings.checksum, list_ciphers(settings.cipher), level)


def merge_terms(own: Terms, other: Terms) -> Terms:
    """Return terms that satisfy both. If no cipher does, they keep the ciphers of ``own``."""
    common = tuple(each for each in own.ciphers if each in other.ciphers)
    encrypt = bool(own.ciphers) and (own.encrypt or other.encrypt)
    level = max(min(own.condensing, other.condensing), NOTHING)
    return Terms(encrypt, own.checksum or other.checksum, common or own.ciphers, level)


def issue_permit(
    own: Terms, asked: Terms, count: int = 1, draw: Callable[[int], bytes] = secrets.token_bytes
) -> Permit:
    """Return a permit for ``count`` connections. ``draw(n)`` returns n secret random bytes.

    It always meets the acceptor's terms. If it cannot meet the dialer's too, the dialer says so.
    """
    terms, sizes = merge_terms(own, asked), (TICKET_BYTES, SECRET_BYTES, SECRET_BYTES)
    tickets = tuple(Ticket(*map(draw, sizes)) for _ in range(count))
    cipher = terms.ciphers[0] if terms.encrypt else ""
    return Permit(tickets, cipher, terms.checksum, terms.condensing)


def check_permit(permit: Permit, asked: Terms, most: int, peer: str) -> None:
    """Raise an error unless a permit of ``peer`` meets the terms, for 1 to ``most`` connections.

    Raises:
        ProtocolError: It is weaker than the terms, or malformed.
        ConfigError: The two ends have no cipher in common.
    """
    sizes = {tuple(map(len, ticket)) for ticket in permit.tickets}
    if (
        (asked.encrypt and not permit.cipher)
        or permit.checksum < asked.checksum
        or not NOTHING <= permit.condensing <= asked.condensing
        or len(permit.tickets) > most
        or sizes != {(TICKET_BYTES, SECRET_BYTES, SECRET_BYTES)}
    ):
        raise ProtocolError(
            f"the answer of {peer} does not match the requested connections: it disables "
            f"encryption or checksums, enables condensing, or does not have 1 to {most} valid "
            "tickets"
        )
    if permit.cipher and permit.cipher not in asked.ciphers:
        raise ConfigError(
            f"{peer} requires the cipher {permit.cipher[:40]!r}, but this process allows only "
            f"{', '.join(map(repr, asked.ciphers)) or 'plaintext'}",
            peer=peer,
            hint="give all processes the same setting cipher; aegis needs the package aeg",
        )


def make_proof(ticket: bytes, secret: bytes) -> bytes:
    """Return the first message of a data connection, which proves knowledge of its secret."""
    return ticket + hmac.digest(secret, b"gradsum 2 proof" + ticket, "sha256")


class Endpoint:
    """One end of a data connection.

    Attributes:
        proof: The first message to send.
        is_proven: Whether the other end's proof has arrived. Nothing else is valid before it.
        outgoing: Protects the messages that this end sends, unless it is None.
        incoming: Verifies those that it receives.
    """

    def __init__(self, permit: Permit, index: int, accepts: bool, sealers: SealerFactory) -> None:
        self.ticket, up, down = permit.tickets[index]
        own, other = (down, up) if accepts else (up, down)
        self.proof, self._expected = make_proof(self.ticket, own), make_proof(self.ticket, other)
        self.is_proven = False
        self.outgoing = _create_protection(permit, own, sealers)
        self.incoming = _create_protection(permit, other, sealers)

    def verify_proof(self, proof: bytes) -> None:
        """Authenticate the connection by its first message, or raise ProtocolError."""
        if self.is_proven or not hmac.compare_digest(self._expected, proof):
            raise ProtocolError("a data connection has failed authentication")
        self.is_proven = True


def create_endpoints(
    permit: Permit, *, accepts: bool, sealers: SealerFactory = create_sealer
) -> list[Endpoint]:
    """Return the acceptor's or the dialer's end of each connection of a permit."""
    return [Endpoint(permit, index, accepts, sealers) for index in range(len(permit.tickets))]


def _create_protection(permit: Permit, secret: bytes, sealers: SealerFactory) -> Protection | None:
    if permit.cipher:
        return Cipher(secret, permit.cipher, sealers)
    return Checksum() if permit.checksum else None
