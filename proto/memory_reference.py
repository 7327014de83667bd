"""References to payloads in the sender's shared memory, which are sent instead of the data."""

from __future__ import annotations

from typing import Final, NamedTuple

from gradsum.errors import ProtocolError
from gradsum.proto.codec import pack, unpack
from gradsum.proto.limits import MAX_INT

MAX_REFERENCE: Final = 64  # bytes of an encoded reference
OFFSET_BYTES: Final = 8


class MemoryRef(NamedTuple):
    """A location in shared memory: the owner's PID and file descriptor, the file's device and
    inode, and a byte offset.

    The payload's length is in the accompanying data header.
    """

    pid: int
    fd: int
    device: int
    inode: int
    offset: int


def encode_reference(place: MemoryRef) -> bytes:
    """Serialize a shared-memory reference."""
    return pack(place)


def encode_prefix(place: MemoryRef) -> bytes:
    """Serialize a shared-memory reference without its offset.

    Appending a big-endian offset of OFFSET_BYTES gives a complete reference into the same segment.
    """
    return pack(place._replace(offset=1 << 32))[:-OFFSET_BYTES]  # msgpack writes this as a uint64


def decode_reference(data: bytes | memoryview) -> MemoryRef:
    """Deserialize a shared-memory reference. Raise ProtocolError if it is invalid."""
    fields = unpack(data, MAX_REFERENCE)
    if not isinstance(fields, tuple) or len(fields) != len(MemoryRef._fields):
        raise ProtocolError("the peer sent a malformed shared-memory reference")
    for value in fields:
        if type(value) is not int or not 0 <= value <= MAX_INT:
            raise ProtocolError("a shared-memory reference has a field out of range")
    return MemoryRef(*fields)
