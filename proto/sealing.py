"""Protection of the messages on one data connection, in one direction (C3). No I/O.

Each connection and direction has a random secret, which the control connection hands over. HMAC
derives from it the proof that opens the connection, and a sequence of AES-GCM keys. The nonce is
the message's number, which both ends count and neither sends, so a message that is replayed,
reordered, reflected or moved to another connection fails authentication.
"""

from __future__ import annotations

import hmac
import zlib
from typing import Any, Final, Protocol

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gradsum.errors import ProtocolError

SECRET_BYTES: Final = 32
TICKET_BYTES: Final = 16
KEY_BYTES: Final = 16
TAG_BYTES: Final = 16

REKEY_BYTES: Final = 1 << 34
"""Bytes after which both ends derive the next key. TLS 1.3 allows 2**38.5 (RFC 8446, 5.5)."""
MESSAGE_COST: Final = 4096  # bytes charged for each message: a key seals at most 2**22 of them

Message = tuple[bytes, memoryview | None]
"""Head and optional body."""

KeyState = tuple[bytes, int, int]
"""A key, the number of the last message, and the bytes that the key may still protect."""


class Protection(Protocol):
    """Detects altered messages. An instance protects outgoing ones or verifies incoming ones."""

    def seal(self, head: bytes, body: memoryview | None) -> Message:
        """Return the message with its checksum added or its body encrypted."""

    def unseal(self, head: bytes, body: memoryview | None) -> Message:
        """Return the original of a received message, or raise CorruptFrame."""


class CorruptFrame(ProtocolError):
    """A message has failed authentication, or its checksum is wrong."""


def make_proof(ticket: bytes, secret: bytes) -> bytes:
    """Return the first message of a data connection, which proves knowledge of its secret."""
    return ticket + hmac.digest(secret, b"gradsum 2 proof" + ticket, "sha256")


class Sealer(Protocol):
    """Applies AES-GCM to a body, with the head as associated data and ``number`` as the nonce."""

    def seal(self, key: bytes, number: int, head: bytes, body: Any, /) -> memoryview:
        """Return the ciphertext and its tag."""

    def unseal(self, key: bytes, number: int, head: bytes, body: memoryview) -> memoryview | None:
        """Return the plaintext, or None if the message is not authentic. May overwrite ``body``."""


class PlainSealer:
    """A Sealer for one direction of a connection that uses the ``cryptography`` package."""

    def __init__(self) -> None:
        self._key = b""

    def _select_key(self, key: bytes) -> AESGCM:
        if key is not self._key:
            self._key, self._aead = key, AESGCM(key)
        return self._aead

    def seal(self, key: bytes, number: int, head: bytes, body: Any, /) -> memoryview:
        sealed = np.empty(len(body) + TAG_BYTES, np.uint8).data
        self._select_key(key).encrypt_into(number.to_bytes(12, "little"), body, head, sealed)
        return sealed

    def unseal(self, key: bytes, number: int, head: bytes, body: memoryview) -> memoryview | None:
        plain = np.empty(len(body) - TAG_BYTES, np.uint8).data
        try:
            self._select_key(key).decrypt_into(number.to_bytes(12, "little"), body, head, plain)
        except InvalidTag:
            return None
        return plain


class Cipher:
    """Numbers the messages of one direction, renews their key, and encrypts their bodies."""

    def __init__(self, secret: bytes, sealer: Sealer | None = None) -> None:
        self._secret = secret
        self._sealer = sealer or PlainSealer()
        self._messages = 0
        self._derive_key()

    @property
    def state(self) -> KeyState:
        """The current key, the number of the last message, and the key's remaining budget."""
        return self._key, self._messages, self._budget

    def _derive_key(self) -> None:
        label = b"gradsum 2 key" + self._messages.to_bytes(8, "little")
        self._key = hmac.digest(self._secret, label, "sha256")[:KEY_BYTES]
        self._budget = REKEY_BYTES

    def _count_message(self, nbytes: int) -> None:
        if self._budget <= 0:
            self._derive_key()
        self._budget -= nbytes + MESSAGE_COST
        self._messages += 1

    def seal(self, head: bytes, body: memoryview | None) -> Message:
        plain = b"" if body is None else body
        self._count_message(len(plain))
        return head, self._sealer.seal(self._key, self._messages, head, plain)

    def unseal(self, head: bytes, body: memoryview | None) -> Message:
        if body is None or len(body) < TAG_BYTES:
            raise CorruptFrame("a data frame has no authentication tag")
        self._count_message(len(body) - TAG_BYTES)
        plain = self._sealer.unseal(self._key, self._messages, head, body)
        if plain is None:
            raise CorruptFrame("a data frame has failed authentication")
        return head, plain or None


class Checksum:
    """Appends the CRC-32 of body and head to the head. It detects accidents, not attacks."""

    def seal(self, head: bytes, body: memoryview | None) -> Message:
        return head + zlib.crc32(head, zlib.crc32(body or b"")).to_bytes(4, "little"), body

    def unseal(self, head: bytes, body: memoryview | None) -> Message:
        if self.seal(head[:-4], body)[0] != head:
            raise CorruptFrame("a data frame has a wrong checksum")
        return head[:-4], body


def make_protection(
    secret: bytes, encrypt: bool, checksum: bool, sealer: Sealer | None = None
) -> Protection | None:
    """Return the protection of one direction, or None if its messages are sent as they are."""
    if encrypt:
        return Cipher(secret, sealer)
    return Checksum() if checksum else None
