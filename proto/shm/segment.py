"""Segments: this process's own shared memory, which peers on the same host may map.

A segment is an anonymous memfd, so no name is left after a crash.

- It is sealed against shrinking, which could kill its readers (SIGBUS), and against new writable
  mappings, so that only its owner writes.
- A block is free when the last reference to its memory is gone, including views and queued frames.
- The block freed last is reused first, since its pages are most likely in the cache.
- Freed blocks keep their pages: new pages cost more than the sum. Similar sizes share blocks, so
  that these follow the bytes in flight and not the number of tensors.
- The seals forbid freeing single pages, so memory is released by closing unused segments.
"""

from __future__ import annotations

import logging
import mmap
import os
import threading
import time
import weakref
from collections import Counter, deque
from typing import Any, Final

import numpy as np

from gradsum.proto import kernels
from gradsum.proto.memory_reference import OFFSET_BYTES, MemoryRef, decode_reference, encode_prefix
from gradsum.proto.shm import memfd

PAGE: Final = 4096  # bytes; blocks begin at a page
SWEEP_INTERVAL: Final = 60.0  # seconds for which a segment is unused before it is closed
_MOST_CLOSED: Final = 8  # segments in one sweep, since unmapping them stalls the caller

log = logging.getLogger("gradsum.memory")

Bytes = np.ndarray[Any, np.dtype[np.uint8]]


def machine() -> str:
    """Return an ID for this machine from its boot ID and network namespace, or "" if unknown.

    Host names are not unique: cloned machines and containers share them.
    """
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            boot = file.read().strip()
        return f"{boot}:{os.stat('/proc/self/ns/net').st_ino}"
    except OSError:
        return ""


def home() -> str:
    """Return an ID that is equal for processes that can share memory: machine and PID namespace.

    Return "" if unknown, which disables shared memory.
    """
    try:
        processes = os.stat("/proc/self/ns/pid").st_ino
    except OSError:
        return ""
    found = machine()
    return found and f"{found}:{processes}"


class _Segment:
    """One memfd, mapped by its owner. ``top`` is the number of bytes allocated as blocks."""

    __slots__ = ("base", "fd", "is_idle", "map", "prefix", "size", "top")

    def __init__(self, size: int) -> None:
        """Create and map a sealed memfd. Raise OSError or ValueError if out of memory."""
        self.size = size
        self.top = 0
        self.is_idle = False  # all blocks have been free since the last sweep
        self.fd = memfd.create()
        try:
            os.ftruncate(self.fd, size)
            self.map = mmap.mmap(self.fd, size)
            memfd.seal(self.fd)
            known = os.fstat(self.fd)
        except OSError, ValueError:
            os.close(self.fd)
            raise
        self.prefix = encode_prefix(MemoryRef(os.getpid(), self.fd, known.st_dev, known.st_ino, 0))
        self.base = int(np.frombuffer(self.map, np.uint8).ctypes.data)

    def close(self) -> None:
        """Close the file, once. Its memory lasts as long as any process maps it."""
        descriptor, self.fd = self.fd, -1
        if descriptor >= 0:
            os.close(descriptor)


class _Lease(weakref.ref[Bytes]):
    """A weak reference that returns a shared-memory block to the free list once it is unused.

    Its callback runs no Python code.
    """

    __slots__ = ("position",)
    position: tuple[_Segment, int]


class Arena:
    """Allocates blocks of whole pages, in segments created on demand. Thread-safe."""

    def __init__(self, limit: int, segment_bytes: int = 256 << 20) -> None:
        """Create an allocator for at most ``limit`` bytes of shared memory.

        Pages use physical memory only once they are touched, so large segments cost little.
        """
        self._limit = limit
        self._segment_bytes = segment_bytes
        self._segments: list[_Segment] = []
        self._free: dict[int, deque[_Lease]] = {}
        self._leases: dict[tuple[_Segment, int], _Lease] = {}  # only a live reference calls back
        self._closed = False
        self._refused = False
        self._swept = time.monotonic()
        self._process = os.getpid()
        self._lock = threading.Lock()

    @property
    def capacity(self) -> int:
        """Total bytes of all blocks, free ones included."""
        return sum(segment.top for segment in self._segments)

    @property
    def used(self) -> int:
        """Bytes of blocks in use."""
        return self.capacity - sum(size * len(free) for size, free in self._free.items())

    def take(self, nbytes: int) -> Bytes | None:
        """Allocate ``nbytes`` of uninitialized, page-aligned shared memory.

        Return None if the arena's limit is reached or the system is out of memory.
        """
        if nbytes <= 0 or os.getpid() != self._process:
            return None
        step = max(PAGE, (1 << nbytes.bit_length()) // 8)  # four between two powers of two
        size = -(-nbytes // step) * step
        with self._lock:
            if self._closed:
                return None
            free = self._free.get(size)
            found = free.pop().position if free else self._cut(size)
            if found is None:
                return None
            segment, offset = found
            block = np.frombuffer(segment.map, np.uint8, nbytes, offset)
            lease = self._leases[found] = _Lease(block, self._free[size].append)
            lease.position = found
            segment.is_idle = False
            if len(self._segments) > 1 and time.monotonic() - self._swept >= SWEEP_INTERVAL:
                self._sweep()
        return block

    def _sweep(self) -> None:
        """Close the segments that have been unused since the last sweep."""
        self._swept = time.monotonic()
        unused = [segment for segment in self._segments if segment.is_idle][:_MOST_CLOSED]
        self._segments = [segment for segment in self._segments if segment not in unused]
        free_bytes: Counter[_Segment] = Counter()
        for size, free in self._free.items():
            leases = [free.popleft() for _ in range(len(free))]  # other threads may append
            for lease in reversed(leases):
                segment = lease.position[0]
                if segment in unused:
                    del self._leases[lease.position]
                else:
                    free.appendleft(lease)
                    free_bytes[segment] += size
        for segment in self._segments:
            segment.is_idle = free_bytes[segment] == segment.top
        for segment in unused:
            segment.close()

    def _cut(self, size: int) -> tuple[_Segment, int] | None:
        """Allocate a new block and return its segment and offset, or None if there is no room."""
        self._free.setdefault(size, deque())
        if self._segments and not self.used:  # all free, but in other sizes: start over
            for segment in self._segments:
                segment.top = 0
            self._free = {size: deque()}
            self._leases.clear()
        if self.capacity + size > self._limit:
            return None
        room = [segment for segment in self._segments if segment.top + size <= segment.size]
        if not room:
            try:
                room = [_Segment(max(size, self._segment_bytes))]
            except (OSError, ValueError) as error:
                if not self._refused:
                    log.warning(
                        "no more shared memory: %s; falling back to TCP, which is slower; allow "
                        "memfd_create, raise the limits on memory and open files, or set "
                        "transport=tcp",
                        error,
                    )
                self._refused = True
                return None
            self._segments += room
        segment = room[0]
        segment.top += size
        return segment, segment.top - size

    def place(self, buffer: Any) -> MemoryRef | None:
        """Return a shared-memory reference to a buffer, or None if it is not inside this arena."""
        encoded = self.locate(buffer)
        return None if encoded is None else decode_reference(encoded)

    def locate(self, buffer: Any) -> bytes | None:
        """Return an encoded reference to a buffer, or None if it is not inside this arena."""
        if self._closed or os.getpid() != self._process:
            return None
        if kernels.native is not None:
            address, nbytes = kernels.native.locate(buffer)
        else:
            array = np.frombuffer(buffer, np.uint8)
            address, nbytes = array.__array_interface__["data"][0], array.nbytes
        for segment in self._segments:
            offset: int = address - segment.base
            if 0 <= offset <= segment.size - nbytes:
                return segment.prefix + offset.to_bytes(OFFSET_BYTES)
        return None

    def probe(self) -> MemoryRef | None:
        """Return a reference with which a peer can test whether it can read this shared memory."""
        block = self.take(1)
        return None if block is None else self.place(block)

    def close(self) -> None:
        """Stop allocating, and unmap each segment as soon as none of its blocks is in use.

        The arena's owner may be part of a cycle, and so outlive this call until a collection.
        """
        with self._lock:
            self._closed = True
            for segment in self._segments:
                segment.close()
            self._segments = []
            self._free = {}
            self._leases = {}
