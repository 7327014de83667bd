"""Places: where a payload lies in its sender's shared memory."""

from __future__ import annotations

from typing import Final, NamedTuple

from gradsum.errors import ProtocolError
from gradsum.proto.codec import pack, unpack
from gradsum.proto.limits import MAX_INT

MAX_REFERENCE: Final = 64  # bytes of an encoded place
OFFSET_BYTES: Final = 8


class MemoryRef(NamedTuple):
    """A byte of a shared segment: the owner's process id and descriptor, the file's device and
    inode, and the offset.

    The payload's length is in the data header that comes with the place.
    """

    pid: int
    fd: int
    device: int
    inode: int
    offset: int


def encode_reference(place: MemoryRef) -> bytes:
    """The bytes of a place."""
    return pack(place)


def encode_prefix(place: MemoryRef) -> bytes:
    """Encode what the places of one segment have in common. Followed by an offset of OFFSET_BYTES
    in big-endian order, it is an encoded place."""
    return pack(place._replace(offset=1 << 32))[:-OFFSET_BYTES]  # msgpack writes this as a uint64


def decode_reference(data: bytes | memoryview) -> MemoryRef:
    """A checked place; ProtocolError if it is invalid."""
    fields = unpack(data, MAX_REFERENCE)
    if not isinstance(fields, tuple) or len(fields) != len(MemoryRef._fields):
        raise ProtocolError("not a place in shared memory")
    for value in fields:
        if type(value) is not int or not 0 <= value <= MAX_INT:
            raise ProtocolError("a place in shared memory with a number out of range")
    return MemoryRef(*fields)
