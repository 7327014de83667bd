"""Shared memory with peers on the same host, for one process.

A payload is *laid*: written once to the sender's memory, and the peer is told its place.

- Each process writes only its own memory and maps that of others read-only.
- A peer is local if it has the same ``home`` and its probe can be mapped.
- A payload that cannot be laid or read is sent by TCP.
- The memory of a lost peer is unmapped once no view of it is in use.

The caller identifies each peer by a name or number.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from typing import Any, Final

import numpy as np

from gradsum.errors import ProtocolError
from gradsum.proto import kernels
from gradsum.proto.memory_reference import decode_reference, encode_reference
from gradsum.proto.shm.mapping import Mappings
from gradsum.proto.shm.segment import Arena, home
from gradsum.system import machine_limits

SHARE: Final = 2  # a process lays at most 1/SHARE of the memory that it may use


class SharedMemory:
    """This process's own shared memory, and its views of other processes'."""

    def __init__(self, wanted: bool) -> None:
        """wanted: False means that no peer is local."""
        self.home = home() if wanted else ""
        self._arena = Arena(machine_limits.memory().total // SHARE)
        self._mappings: defaultdict[Hashable, Mappings] = defaultdict(Mappings)
        self.active = False
        """Whether a peer reads this memory, so that sums should be written there."""

    def offer(self) -> tuple[str, bytes]:
        """(home, probe) for a peer; both empty if no memory can be shared."""
        place = self._arena.probe() if self.home else None
        return ("", b"") if place is None else (self.home, encode_reference(place))

    def accept(self, peer: Hashable, home: str, probe: bytes) -> int | None:
        """The process id that a peer's offer names, None if its memory cannot be read. The peer may
        be another process than before."""
        self.forget(peer)
        if not home or home != self.home:
            return None
        try:
            self.read(peer, probe, 1)
        except ProtocolError:
            return None
        return decode_reference(probe).pid

    def take(self, nbytes: int) -> np.ndarray[Any, Any] | None:
        """Writable bytes that peers can read; None if no peer would, or none are left."""
        return self._arena.take(nbytes) if self.active else None

    def allocate(self, nbytes: int) -> memoryview:
        """Writable bytes, in shared memory if a peer reads that, else private."""
        block = self.take(nbytes)
        return memoryview(bytearray(nbytes)) if block is None else block.data

    def locate(self, payload: Any) -> bytes | None:
        """The encoded place of memory from ``take``; None for other memory."""
        return self._arena.locate(payload)

    def copy(self, payload: Any) -> tuple[np.ndarray[Any, Any], bytes] | None:
        """A copy in shared memory and its encoded place; None if there is no room."""
        view = memoryview(payload)
        block = self._arena.take(view.nbytes)
        place = None if block is None else self._arena.locate(block)
        if block is None or place is None:
            return None
        if kernels.native is not None:
            kernels.native.copy(block, 0, view)
        else:
            np.copyto(block, np.frombuffer(view, np.uint8))
        return block, place

    def read(
        self, peer: Hashable, data: bytes | memoryview, length: int, pid: int | None = None
    ) -> memoryview:
        """The bytes at a peer's place, read-only. ProtocolError if they cannot be read, or if the
        place belongs to another process than ``pid``."""
        return self._mappings[peer].read(data, length, pid)

    def forget(self, peer: Hashable) -> None:
        """Forget a lost peer; existing views stay valid."""
        self._mappings.pop(peer, None)

    def close(self) -> None:
        """Release all memory; what is in use stays readable in this process."""
        self.active = False
        self._mappings.clear()
        self._arena.close()
