"""Compresses the long messages that a coordinator sends to its members.

Plans and tables name all machines and go to all of them, so their bytes grow with the square of
the job. They are repetitive. The coordinator itself accepts no such message.
"""

from __future__ import annotations

import zlib
from typing import Final

from gradsum.errors import ProtocolError

MIN_BYTES: Final = 4096  # of a message that is worth compressing

_MARK: Final = b"\xc1z"  # no msgpack value begins with the byte c1


def deflate(data: bytes) -> bytes:
    """Return the compressed form of a message if it is shorter, and otherwise the message."""
    return min(data, _MARK + zlib.compress(data, 1), key=len)


def inflate(data: bytes | memoryview, limit: int) -> bytes | memoryview:
    """Undo ``deflate``. Raise ProtocolError if the result is damaged or exceeds ``limit`` bytes."""
    if data[: len(_MARK)] != _MARK:
        return data
    stream = zlib.decompressobj()
    try:
        plain = stream.decompress(data[len(_MARK) :], limit + 1)
    except zlib.error:
        plain = b""
    if not stream.eof or stream.unused_data or len(plain) > limit:
        raise ProtocolError(f"received a compressed message that is invalid or over {limit} bytes")
    return plain
