"""Shared memory with workers on this host: their pushes and sums are not copied through a socket.

- A worker shares memory for one connection generation, once its probe has been mapped.
- Only memory of that process is read. If a payload cannot be read, that is counted and the worker
  is told, which then reconnects without shared memory.
- The payloads of a lost worker stay readable as long as a round needs them (E3).
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any

from gradsum.errors import ProtocolError
from gradsum.proto.peer import Attach
from gradsum.proto.shm.shared_memory import SharedMemory


class SharedPeers:
    """The ranks that share memory with this shard, and their processes."""

    __slots__ = ("_pids", "memory")

    def __init__(self, memory: SharedMemory) -> None:
        self.memory = memory
        self._pids: dict[int, int] = {}

    def greet(self, rank: int, attach: Attach) -> None:
        """A worker has connected and says where it runs."""
        pid = self.memory.accept(rank, attach.home, attach.probe)
        if pid is None:
            self._pids.pop(rank, None)
        else:
            self._pids[rank] = pid
        self.memory.active = bool(self._pids)

    def __contains__(self, rank: int) -> bool:
        return rank in self._pids

    def read(self, rank: int, place: Any, length: int) -> memoryview:
        """A payload in a worker's memory. ProtocolError if it cannot be read."""
        pid = self._pids.get(rank)
        if pid is None:
            raise ProtocolError(f"rank {rank} placed a push but shares no memory with this server")
        return self.memory.read(rank, place, length, pid)

    def lay(self, rank: int, payload: Any) -> bytes | None:
        """The place of a sum that a worker can map; None: send it by TCP."""
        return self.memory.lay(payload) if rank in self._pids else None

    def keep(self, ranks: Container[int]) -> None:
        """Keep only the members."""
        for rank in [rank for rank in self._pids if rank not in ranks]:
            del self._pids[rank]
            self.memory.forget(rank)
        self.memory.active = bool(self._pids)
