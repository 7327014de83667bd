"""The journal's binary format: frames of records, appended and never changed.

- A frame holds the records of one write. The next frame is written only when this one is on disk,
  so a crash can damage the last frame only.
- Reading ends at the last complete frame. A damaged frame that others follow is an error that names
  its offset.

No I/O: bytes in, bytes out.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from gradsum.errors import ConfigError, ProtocolError
from gradsum.proto.codec import pack, unpack
from gradsum.scheduler.coordinator.members.durable_state import RECORDS

HEAD: Final = b"gradsum journal 1\n"  # the file begins with it; the number is the format's version

MARK: Final = b"\xc1\xc1gs"  # begins a frame; the byte c1 occurs in no msgpack value and no text

_PREFIX: Final = len(MARK) + 8  # bytes: then the body's length and its checksum, 4 bytes each
_LARGEST: Final = 1 << 30  # bytes of a frame's body
HINT: Final = "move the file away to start afresh: members of a running job must then be restarted"


class JournalContents(NamedTuple):
    """The valid records of a journal. Any bytes after offset ``end`` are a truncated write."""

    records: tuple[Any, ...]
    end: int


def frame(records: Iterable[tuple[Any, ...]]) -> bytes:
    """Encode records as one journal frame with a length and a checksum."""
    body = pack([(type(record).__name__, *record) for record in records])
    length = len(body).to_bytes(4, "big")
    return MARK + length + zlib.crc32(length + body).to_bytes(4, "big") + body


def read(data: bytes) -> JournalContents:
    """Decode a journal, ignoring a truncated last frame. Raise ConfigError if it is corrupt."""
    if not data.startswith(HEAD):
        if HEAD.startswith(data):  # the very first write was cut off
            return JournalContents((), 0)
        raise ConfigError("it is not a journal of this gradsum release", hint=HINT)
    records: list[Any] = []
    at = len(HEAD)
    while at < len(data):
        body = _body(data, at)
        if body is None:
            _require_truncation(data, at)
            break
        records += _records(body, at)
        at += _PREFIX + len(body)
    return JournalContents(tuple(records), at)


def _body(data: bytes, at: int) -> bytes | None:
    """Return the body of the frame at offset ``at``, or None if it is truncated or corrupt."""
    start = at + _PREFIX
    if data[at : at + len(MARK)] != MARK or start > len(data):
        return None
    length, checksum = data[start - 8 : start - 4], data[start - 4 : start]
    body = data[start : start + int.from_bytes(length, "big")]
    whole = len(body) == int.from_bytes(length, "big")
    return body if whole and zlib.crc32(length + body).to_bytes(4, "big") == checksum else None


def _require_truncation(data: bytes, at: int) -> None:
    """Raise ConfigError if a valid frame follows a bad one: that is corruption, not truncation."""
    later = data.find(MARK, at + 1)
    while later >= 0:
        if _body(data, later) is not None:
            raise ConfigError(f"it is damaged between bytes {at} and {later}", hint=HINT)
        later = data.find(MARK, later + 1)


def _records(body: bytes, at: int) -> list[Any]:
    try:
        return [RECORDS.build(value) for value in unpack(body, _LARGEST)]
    except (ProtocolError, TypeError) as error:
        raise ConfigError(f"the record at byte {at} is invalid: {error}", hint=HINT) from None
