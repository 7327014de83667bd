"""Read-only mappings of another process's shared-memory segments.

A segment is mapped only if it is the file that the reference identifies, is sealed against
shrinking (which would kill the reader), and belongs to the same user. Reads are bounds-checked.
Mappings keep memory allocated, so they are dropped when a peer exits or has closed the segment.
"""

from __future__ import annotations

import mmap
import os
import stat
from typing import Final

from gradsum.errors import ProtocolError
from gradsum.proto.memory_reference import (
    MAX_REFERENCE,
    OFFSET_BYTES,
    MemoryRef,
    decode_reference,
    encode_prefix,
)
from gradsum.proto.shm import memfd

MAX_SEGMENTS: Final = 4096  # segments of one peer; a peer that names more is refused
CHECK_READS: Final = 1024  # reads between two searches for closed segments
_MOST_UNMAPPED: Final = 2  # segments in one search, since freeing their pages stalls the caller

_Key = tuple[int, int, int, int]


class Mappings:
    """Maps another process's shared memory, for one thread. Views outlive this object."""

    def __init__(self, most: int = MAX_SEGMENTS) -> None:
        self._maps: dict[_Key, memoryview] = {}
        self._prefixes: dict[bytes, tuple[int, memoryview]] = {}  # owner and memory of a segment
        self._most = most
        self._reads = 0

    def read(self, data: bytes | memoryview, length: int, pid: int | None) -> memoryview:
        """Return the bytes at an encoded shared-memory reference, which must belong to ``pid`` if
        given.

        References into segments that are already mapped skip decoding.
        """
        self._reads += 1
        if self._reads % CHECK_READS == 0 and len(self._maps) > 1:
            self._drop_closed()
        raw = bytes(data[:MAX_REFERENCE])
        known = self._prefixes.get(raw[:-OFFSET_BYTES])
        if known is not None:
            owner, memory = known
            offset = int.from_bytes(raw[-OFFSET_BYTES:])
            if pid in (None, owner) and offset + length <= memory.nbytes:
                return memory[offset : offset + length]
        place = decode_reference(data)
        if pid is not None and place.pid != pid:
            raise ProtocolError(
                f"the peer's shared memory belongs to process {place.pid}, expected {pid}"
            )
        return self.view(place, length)

    def view(self, place: MemoryRef, length: int) -> memoryview:
        """Return a read-only view of ``length`` bytes of a peer's memory, mapped while the view
        exists.

        Raise ProtocolError if they cannot be read.
        """
        key = place.pid, place.fd, place.device, place.inode
        found = self._maps.get(key)
        if found is None:
            if len(self._maps) >= self._most:
                raise ProtocolError(
                    f"the peer refers to more than {self._most} segments of shared memory, which "
                    "is the limit"
                )
            found = self._maps[key] = _map(place)
            self._prefixes[encode_prefix(place)] = place.pid, found
        if place.offset + length > len(found):
            raise ProtocolError(
                f"the peer's shared-memory reference is out of bounds: cannot read {length} bytes "
                f"at {place.offset} of a segment of {len(found)} bytes",
                peer=f"process {place.pid}",
            )
        return found[place.offset : place.offset + length]

    def _drop_closed(self) -> None:
        """Drop segments that their owner has closed while it keeps others open.

        If all are closed, it has exited, and its last messages may still refer to them.
        """
        places = [MemoryRef(*key, 0) for key in self._maps]
        closed = [place for place in places if not _is_open(place)]
        if len(closed) < len(places):
            for place in closed[:_MOST_UNMAPPED]:
                del self._maps[place.pid, place.fd, place.device, place.inode]
                del self._prefixes[encode_prefix(place)]


def _is_open(place: MemoryRef) -> bool:
    try:
        known = os.stat(f"/proc/{place.pid}/fd/{place.fd}")
    except OSError:
        return False
    return (known.st_dev, known.st_ino) == (place.device, place.inode)


def _map(place: MemoryRef) -> memoryview:
    path = f"/proc/{place.pid}/fd/{place.fd}"
    try:
        # check before opening: to open a device or a pipe can have side effects
        _require_segment(os.stat(path), place)
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise _refusal(place, f"cannot be opened: {error.strerror}") from None
    try:
        known = os.fstat(fd)
        _require_segment(known, place)
        if memfd.can_shrink(fd):
            raise _refusal(place, "is not sealed against shrinking")
        return memoryview(mmap.mmap(fd, known.st_size, prot=mmap.PROT_READ))
    except (OSError, ValueError) as error:  # only a memfd has seals; an empty one cannot be mapped
        raise _refusal(place, f"cannot be mapped: {error}") from None
    finally:
        os.close(fd)


def _require_segment(known: os.stat_result, place: MemoryRef) -> None:
    if not stat.S_ISREG(known.st_mode):
        raise _refusal(place, "is not a file in memory")
    if (known.st_dev, known.st_ino) != (place.device, place.inode):
        raise _refusal(place, "is not the file that was named")
    if known.st_uid != os.getuid():
        raise _refusal(place, "belongs to another user")


def _refusal(place: MemoryRef, why: str) -> ProtocolError:
    return ProtocolError(
        f"shared-memory segment {place.fd} of process {place.pid} {why}",
        peer=f"process {place.pid}",
    )
