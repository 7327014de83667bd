"""Headers of data messages: pushes to servers, sums to workers (I3).

A data message is ``[header]`` or ``[header][payload]``. The header is a msgpack array of at most
1 KiB, the payload raw bytes of the wire dtype. The header is validated before the payload is
touched.

- GIVEN is a sum that a worker returns to the new owner of a lost server's slice (E4).
- PLACED_PUSH and PLACED_SUM carry a Place: the payload stays in the sender's shared memory.
- PACKED_PUSH and PACKED_SUM have a payload without its zeros (codings/blocks.py). ``length`` is
  that of the whole payload.
- A sealed message has a checksum of header and payload. It is the last field, so it can be added
  and checked without decoding the rest.
"""

from __future__ import annotations

import zlib
from typing import Any, Final, NamedTuple

from gradsum.errors import ProtocolError
from gradsum.proto.codec import other_protocol, pack, unpack
from gradsum.proto.limits import MAX_HEADER, MAX_INT, MAX_SLICE, PROTOCOL

PUSH: Final = 1
ABSENT: Final = 2
SUM: Final = 3
ATTACH: Final = 4
PLACED_PUSH: Final = 5
PLACED_SUM: Final = 6
GIVEN: Final = 7
PACKED_PUSH: Final = 8
PACKED_SUM: Final = 9
KINDS: Final = {
    PUSH: "PUSH",
    ABSENT: "ABSENT",
    SUM: "SUM",
    ATTACH: "ATTACH",
    PLACED_PUSH: "PLACED_PUSH",
    PLACED_SUM: "PLACED_SUM",
    GIVEN: "GIVEN",
    PACKED_PUSH: "PACKED_PUSH",
    PACKED_SUM: "PACKED_SUM",
}


class Header(NamedTuple):
    """The header of a data message. ``rank`` is the sender of a push, the reader of a sum.

    - offset: bytes sent on this connection, this message included (F1).
    - exponent: the sum is payload * 2**exponent (S2).
    - members: the divisor that is left for the reader; in a push, 0 if the sum itself is wanted. In
      the push of a relay, the ranks that it speaks for, negative if one of them wants the sum.
    - present: number of ranks that pushed, or of pushes in a running value; in an ATTACH, 1 if the
      worker can read packed sums.
    - mask: which tensors of a packed buffer are present, bit i of byte i // 8; of a running value,
      whether it holds an odd number of pushes of rank i; in an ATTACH, the token.
    - checksum: 0 for none.
    """

    kind: int
    protocol: int
    job: str
    epoch: int
    key: int
    slice: int
    version: int
    rank: int
    incarnation: int
    server_incarnation: int
    generation: int
    offset: int
    seq: int
    priority: int
    encoding: int
    exponent: int
    length: int
    members: int
    present: int
    mask: bytes
    checksum: int

    def __str__(self) -> str:
        name = KINDS.get(self.kind, "?")
        return (
            f"{name} k{self.key}.{self.slice} v{self.version} r{self.rank} e{self.epoch} "
            f"{self.length}B prio {self.priority}"
        )


_NUMBERS: Final = tuple(
    (index, name)
    for index, name in enumerate(Header._fields)
    if name not in ("job", "mask", "priority", "exponent", "members")
)
_JOB, _MASK = Header._fields.index("job"), Header._fields.index("mask")
_SEAL: Final = b"\xce"
"""msgpack's mark of a number that takes four bytes."""
_SIGNED: Final = tuple(map(Header._fields.index, ("priority", "exponent", "members")))


def encode_header(header: Header) -> bytes:
    """The bytes of a header."""
    return pack(header)


def seal(header: bytes, payload: Any = b"") -> bytes:
    """An encoded header whose checksum is 0, with the checksum of itself and the payload."""
    text = header[:-1]
    return text + _SEAL + zlib.crc32(text, zlib.crc32(payload)).to_bytes(4, "big")


def intact(header: bytes | memoryview, payload: Any = b"") -> bool:
    """Whether a message has a checksum, and that is correct."""
    return header[-5:-4] == _SEAL and int.from_bytes(header[-4:], "big") == zlib.crc32(
        header[:-5], zlib.crc32(payload)
    )


def decode_header(data: bytes | memoryview) -> Header:
    """A checked header; ProtocolError names the invalid field, or both protocol versions."""
    fields = unpack(data, MAX_HEADER)
    if not isinstance(fields, tuple) or len(fields) < 2:
        raise ProtocolError("not a data header")
    if fields[1] != PROTOCOL:
        raise other_protocol("data header", fields[1])
    if len(fields) != len(Header._fields):
        raise ProtocolError(f"data header of {len(fields)} fields, not {len(Header._fields)}")
    for index, name in _NUMBERS:
        if type(fields[index]) is not int or not 0 <= fields[index] <= MAX_INT:
            raise ProtocolError(f"data header field {name} is not a number in range")
    for index in _SIGNED:
        if type(fields[index]) is not int or abs(fields[index]) > MAX_INT:
            raise ProtocolError(f"data header field {Header._fields[index]} is not in range")
    if type(fields[_JOB]) is not str or type(fields[_MASK]) is not bytes:
        raise ProtocolError("data header with a wrong job or mask")
    header = Header(*fields)
    if header.members < 0 and header.kind not in (PUSH, ABSENT, PLACED_PUSH, PACKED_PUSH):
        raise ProtocolError(f"data header field members is {header.members} in {header}")
    if header.kind not in KINDS or header.length > MAX_SLICE:
        raise ProtocolError(f"data header of kind {header.kind}, length {header.length}")
    return header


def attach(
    job: str, epoch: int, rank: int, incarnation: int, generation: int, token: bytes
) -> Header:
    """The first message of a data connection, which binds it to a rank by its token (I2)."""
    return Header(
        ATTACH,
        PROTOCOL,
        job,
        epoch,
        0,
        0,
        0,
        rank,
        incarnation,
        0,
        generation,
        0,
        0,
        0,
        0,
        0,
        0,
        0,
        2,
        token,
        0,
    )


def stranger(header: Header) -> Header:
    """A server's answer on a data connection that is not bound: the worker has to attach again."""
    return attach(header.job, header.epoch, header.rank, header.incarnation, header.generation, b"")
