"""Protection of the messages on one data connection, in one direction (C3). No I/O.

Each connection and direction has a random secret from its handshake, from which HMAC derives a
sequence of keys. The nonce is the message's number, which both ends count and neither sends, so a
message that is replayed, reordered, reflected or moved to another connection fails authentication.
"""

from __future__ import annotations

import hmac
import zlib
from typing import Final, Protocol

from gradsum.errors import ProtocolError
from gradsum.proto.ciphers import KEY_BYTES, TAG_BYTES, SealerFactory, create_sealer

REKEY_MESSAGES: Final = 1024
"""Messages after which both ends derive the next key. They have at most 2**36 bytes, and TLS 1.3
allows 2**38.5 (RFC 8446, 5.5). Bytes are not counted, since a body is condensed after ``seal``."""

Message = tuple[bytes, memoryview | None]
"""Head and optional body."""

KeyState = tuple[str, bytes, int, int]
"""A cipher, its key, the number of the last message, and how many more the key may seal."""


class Protection(Protocol):
    """Detects altered messages. An instance protects outgoing ones or verifies incoming ones."""

    def seal(self, head: bytes, body: memoryview | None) -> Message:
        """Return the message with its checksum added or its body encrypted."""

    def unseal(self, head: bytes, body: memoryview | None) -> Message:
        """Return the original of a received message, or raise CorruptFrame."""


class CorruptFrame(ProtocolError):
    """A message has failed authentication, or its checksum is wrong."""


class Cipher:
    """Numbers the messages of one direction, renews their key, and encrypts their bodies."""

    def __init__(self, secret: bytes, name: str, sealers: SealerFactory = create_sealer) -> None:
        self._secret, self._name = secret, name
        self._sealer = sealers(name)
        self._messages = 0
        self._derive_key()

    @property
    def state(self) -> KeyState:
        """What another implementation needs to continue with the next message."""
        return self._name, self._key, self._messages, self._budget

    def rewind(self, state: KeyState) -> None:
        """Expect a damaged message again. Only a receiver may do so, or a nonce would repeat."""
        _, self._key, self._messages, self._budget = state

    def _derive_key(self) -> None:
        label = b"gradsum 2 key" + self._messages.to_bytes(8, "little")
        self._key = hmac.digest(self._secret, label, "sha256")[:KEY_BYTES]
        self._budget = REKEY_MESSAGES

    def _count_message(self) -> None:
        if self._budget <= 0:
            self._derive_key()
        self._budget -= 1
        self._messages += 1

    def seal(self, head: bytes, body: memoryview | None) -> Message:
        plain = b"" if body is None else body
        self._count_message()
        return head, self._sealer.seal(self._key, self._messages, head, plain)

    def unseal(self, head: bytes, body: memoryview | None) -> Message:
        if body is None or len(body) < TAG_BYTES:
            raise CorruptFrame("a data frame has no authentication tag")
        self._count_message()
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
