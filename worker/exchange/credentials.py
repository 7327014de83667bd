"""The secrets of each pair of workers, and the signed notes that open their connections. No I/O.

There is no control connection that could hand out tickets (C3). Both ends derive their secrets from
X25519 keys that they have gathered through the coordinator, whose journal therefore holds none.
A ticket names its lane and its attempt, so nothing is computed or kept for a lane before its use.
"""

from __future__ import annotations

import enum
import hmac
import io
import struct
from collections.abc import Mapping
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from gradsum.proto.ciphers import SealerFactory
from gradsum.proto.handshake import (
    SECRET_BYTES,
    TICKET_BYTES,
    Endpoint,
    Permit,
    Terms,
    check_permit,
    issue_permit,
)
from gradsum.proto.limits import MAX_INT
from gradsum.proto.parcels import Parcels

_NOTE: Final = struct.Struct("<32sBB?QQ")  # the author's key, kind, lane, callback, attempt, count
_SIGNATURE_BYTES: Final = 16


class Identity(NamedTuple):
    """What other ranks need to derive the secrets for a mailbox. None of it is secret."""

    key: bytes
    terms: Terms


class Link(NamedTuple):
    """A lane to or from another rank. If it ``is_callback``, its receiver dials it."""

    rank: int
    lane: int
    is_callback: bool


class Kind(enum.IntEnum):
    """What a note says."""

    TICKET = 1  # admits a connection
    PROOF = 2  # the dialer's first message on it
    ANSWER = 3  # the acceptor's first message
    RECEIPT = 4
    CLOSED = 5  # the receiver has closed its mailbox


class Note(NamedTuple):
    """A note whose signature is valid. Its author has ``received`` so many messages."""

    kind: int
    link: Link
    attempt: int
    received: int


class Credentials:
    """Signs and verifies notes, and accepts each ticket and each proof once.

    ``redeem_ticket`` and ``accept_proof`` need a common lock. Any thread may call the others.
    """

    def __init__(self, terms: Terms) -> None:
        self._key = X25519PrivateKey.generate()
        self.identity = Identity(self._key.public_key().public_bytes_raw(), terms)
        self._ranks: dict[bytes, int] = {}  # by public key
        self._outgoing: dict[int, Permit] = {}
        self._incoming: dict[int, Permit] = {}
        self._redeemed: dict[Link, int] = {}  # the latest attempt
        self._unproven: set[Link] = set()  # those whose latest attempt has sent no proof

    def admit(self, identities: Mapping[int, Identity]) -> None:
        """Derive the secrets for other ranks. See ``check_permit`` for the errors."""
        own = self.identity
        for rank, other in identities.items():
            shared = self._key.exchange(X25519PublicKey.from_public_bytes(other.key))
            self._outgoing[rank] = _derive_permit(shared, sender=own, receiver=other)
            check_permit(self._outgoing[rank], own.terms, 1, f"rank {rank}")
            self._incoming[rank] = _derive_permit(shared, sender=other, receiver=own)
            self._ranks[other.key] = rank

    def create_parcels(self, link: Link, sealers: SealerFactory, *, sends: bool) -> Parcels:
        """Return one end of a lane. A second sending end would repeat the first one's nonces."""
        permit = (self._outgoing if sends else self._incoming)[link.rank]
        (ticket,), label = permit.tickets, b"gradsum 4 lane" + bytes(link[1:])
        up, down = (hmac.digest(each, label, "sha256") for each in (ticket.up, ticket.down))
        permit = permit._replace(tickets=(ticket._replace(up=up, down=down),))
        return Parcels(Endpoint(permit, 0, not sends, sealers), MAX_INT)

    def sign(self, kind: Kind, link: Link, attempt: int = 0, received: int = 0) -> bytes:
        """Return a note for the other end of a link."""
        text = _NOTE.pack(self.identity.key, kind, link.lane, link.is_callback, attempt, received)
        return text + _compute_signature(self._outgoing[link.rank], text)

    def verify(self, signed: bytes) -> Note | None:
        """Return the note that another rank has signed for this one, or None."""
        text, signature = signed[:-_SIGNATURE_BYTES], signed[-_SIGNATURE_BYTES:]
        if len(text) != _NOTE.size:
            return None
        author, kind, lane, is_callback, attempt, received = _NOTE.unpack(text)
        if (rank := self._ranks.get(author)) is None:
            return None
        if not hmac.compare_digest(signature, _compute_signature(self._incoming[rank], text)):
            return None
        return Note(kind, Link(rank, lane, is_callback), attempt, received)

    def redeem_ticket(self, ticket: bytes) -> bool:
        """Consume a ticket and all earlier ones of its link, and return whether it was valid.

        Anyone may have read it, so the link keeps its connection until the proof arrives.
        """
        note = self.verify(ticket)
        if note is None or note.kind != Kind.TICKET:
            return False
        if note.attempt <= self._redeemed.get(note.link, 0):
            return False
        self._redeemed[note.link] = note.attempt
        self._unproven.add(note.link)
        return True

    def accept_proof(self, proof: bytes) -> Note | None:
        """Return the note if it is the first proof for the latest ticket of its link."""
        note = self.verify(proof)
        if note is None or note.kind != Kind.PROOF or note.link not in self._unproven:
            return None
        if note.attempt != self._redeemed[note.link]:
            return None
        self._unproven.remove(note.link)
        return note


def _derive_permit(shared: bytes, *, sender: Identity, receiver: Identity) -> Permit:
    """Return the protection and the secrets of one direction, which only the two ranks know."""
    label = b"gradsum 4 exchange" + sender.key + receiver.key
    material = HKDF(SHA256(), TICKET_BYTES + 2 * SECRET_BYTES, None, label).derive(shared)
    return issue_permit(receiver.terms, sender.terms, 1, io.BytesIO(material).read)


def _compute_signature(permit: Permit, text: bytes) -> bytes:
    # hmac.digest would release the GIL, and getting that back can take 5 ms.
    return hmac.new(permit.tickets[0].down, text, "sha256").digest()[:_SIGNATURE_BYTES]
