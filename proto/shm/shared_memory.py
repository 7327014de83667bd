"""Shared memory with peers on the same host, for one process.

A payload is written once to the sender's memory, and the peer receives a reference to it.

- Each process writes only its own memory and maps that of others read-only.
- A peer is local if it has the same ``home`` and its probe can be mapped.
- A payload that cannot be shared or read is sent by TCP.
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
from gradsum.proto.shm.segment import Arena, home, log
from gradsum.system import machine_limits

SHARE: Final = 2  # a process shares at most 1/SHARE of its memory limit


class SharedMemory:
    """Allocates this process's shared memory, and maps that of other processes on the host."""

    def __init__(self, wanted: bool) -> None:
        """Set up shared memory. If ``wanted`` is False, all peers use TCP."""
        self.home = home() if wanted else ""
        self._arena = Arena(machine_limits.memory().total // SHARE)
        self._mappings: defaultdict[Hashable, Mappings] = defaultdict(Mappings)
        self.active = False
        """Whether a peer reads this memory, so that sums should be written there."""
        self._has_warned = False
        if wanted and not self.home:
            self._warn_of_tcp("this host cannot be identified", "mount /proc")

    def _warn_of_tcp(self, cause: str, remedy: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            text = "using TCP in place of shared memory, which is slower: %s; %s, or set %s"
            log.warning(text, cause, remedy, "transport=tcp")

    def offer(self) -> tuple[str, bytes]:
        """Return the host ID and test reference with which a peer checks that it can read this
        process's memory.

        Both are empty if shared memory is unavailable.
        """
        place = self._arena.probe() if self.home else None
        return ("", b"") if place is None else (self.home, encode_reference(place))

    def accept(self, peer: Hashable, home: str, probe: bytes) -> int | None:
        """Test a peer's ``offer`` and return its PID, or None if its memory cannot be read.

        Earlier mappings are dropped, since the peer may have restarted.
        """
        self.forget(peer)
        if not home or not self.home:
            return None
        if home != self.home:
            if home.rpartition(":")[0] == self.home.rpartition(":")[0]:
                cause = f"rank {peer} on this host is in another PID namespace"
                self._warn_of_tcp(cause, "let the containers share one")
            return None
        try:
            self.read(peer, probe, 1)
        except ProtocolError as error:
            if "another user" in error.message or isinstance(error.__context__, PermissionError):
                cause = f"for rank {peer}, {error.message}"  # otherwise it has left meanwhile
                self._warn_of_tcp(cause, "run workers and servers as the same user")
            return None
        return decode_reference(probe).pid

    def take(self, nbytes: int) -> np.ndarray[Any, Any] | None:
        """Allocate shared memory. Return None if no peer uses it or it is full."""
        return self._arena.take(nbytes) if self.active else None

    def allocate(self, nbytes: int) -> memoryview:
        """Allocate shared memory if a peer can read it, otherwise private memory."""
        block = self.take(nbytes)
        return memoryview(bytearray(nbytes)) if block is None else block.data

    def locate(self, payload: Any) -> bytes | None:
        """Return an encoded reference to a payload, or None if it is not in shared memory."""
        return self._arena.locate(payload)

    def copy(self, payload: Any) -> tuple[np.ndarray[Any, Any], bytes] | None:
        """Copy a payload to shared memory.

        Return the copy and its encoded reference, or None if full.
        """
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
        """Return a read-only view of a payload in a peer's shared memory.

        Raise ProtocolError if it cannot be read or does not belong to process ``pid``.
        """
        return self._mappings[peer].read(data, length, pid)

    def forget(self, peer: Hashable) -> None:
        """Drop the mappings of a peer's shared memory. Existing views stay valid."""
        self._mappings.pop(peer, None)

    def release(self) -> None:
        """Give up the memory allocated so far. Each block stays readable while it is in use."""
        self._arena.close()
        self._arena = Arena(machine_limits.memory().total // SHARE)

    def close(self) -> None:
        """Release all memory; what is in use stays readable in this process."""
        self.active = False
        self._mappings.clear()
        self._arena.close()
