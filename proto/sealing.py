"""Protection of the messages on one data connection, in one direction (C3). No I/O.

Each connection and direction has a random secret, which the control connection hands over. HMAC
derives from it the proof that opens the connection, and a sequence of AES-GCM keys. The nonce is
the message's number, which both ends count and neither sends, so a message that is replayed,
reordered, reflected or moved to another connection fails authentication.
"""

from __future__ import annotations

import hmac
import zlib
from collections import deque
from typing import Final, Protocol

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


class SpentBuffers:
    """A pool that reuses the buffers of decrypted messages for outgoing ciphertext.

    They are still in the CPU cache, and ZeroMQ frees its own memory without waking a Python thread.
    """

    SIZES: Final = range(32 << 10, (4 << 20) + TAG_BYTES + 1)

    def __init__(self) -> None:
        self._buffers: deque[memoryview] = deque(maxlen=8)

    def keep(self, buffer: memoryview) -> None:
        """Add a buffer to the pool if its size is suitable.

        The caller must not use it afterward.
        """
        if len(buffer) in self.SIZES and not buffer.readonly:
            self._buffers.append(buffer)

    def allocate(self, nbytes: int) -> memoryview:
        """Return writable memory of exactly ``nbytes``."""
        for index in range(len(self._buffers) - 1, -1, -1):
            if len(buffer := self._buffers[index]) == nbytes:
                del self._buffers[index]
                return buffer
        return np.empty(nbytes, np.uint8).data


class Cipher:
    """Encrypts the body by AES-GCM, with the head as associated data."""

    def __init__(self, secret: bytes, spent: SpentBuffers | None = None) -> None:
        self._secret = secret
        self._spent = spent or SpentBuffers()
        self._messages = 0
        self._derive_key()

    def _derive_key(self) -> None:
        label = b"gradsum 2 key" + self._messages.to_bytes(8, "little")
        self._aead = AESGCM(hmac.digest(self._secret, label, "sha256")[:KEY_BYTES])
        self._budget = REKEY_BYTES

    def _next_nonce(self, nbytes: int) -> bytes:
        if self._budget <= 0:
            self._derive_key()
        self._budget -= nbytes + MESSAGE_COST
        self._messages += 1
        return self._messages.to_bytes(12, "little")

    def seal(self, head: bytes, body: memoryview | None) -> Message:
        plain = b"" if body is None else body
        nonce = self._next_nonce(len(plain))
        sealed = self._spent.allocate(len(plain) + TAG_BYTES)
        self._aead.encrypt_into(nonce, plain, head, sealed)
        return head, sealed

    def unseal(self, head: bytes, body: memoryview | None) -> Message:
        if body is None or len(body) < TAG_BYTES:
            raise CorruptFrame("a data frame has no authentication tag")
        plain = np.empty(len(body) - TAG_BYTES, np.uint8).data
        nonce = self._next_nonce(len(plain))
        try:
            self._aead.decrypt_into(nonce, body, head, plain)
        except InvalidTag:
            raise CorruptFrame("a data frame has failed authentication") from None
        self._spent.keep(body)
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
    secret: bytes, encrypt: bool, checksum: bool, spent: SpentBuffers | None = None
) -> Protection | None:
    """Return the protection of one direction, or None if its messages are sent as they are."""
    if encrypt:
        return Cipher(secret, spent)
    return Checksum() if checksum else None
