"""Lender: another process that shows a payload in its shared memory, and can be killed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from gradsum.proto.memory_reference import decode_reference

PROGRAM = """
import sys
from gradsum.proto.shm.shared_memory import SharedMemory
memory = SharedMemory(True)
home, probe = memory.offer()
block, place = memory.copy(bytes.fromhex(sys.argv[1]))
print(home, probe.hex(), place.hex(), flush=True)
sys.stdin.read()
"""


class Lender:
    """home, probe: as an Attach says them; place: where the payload lies."""

    def __init__(self, payload: bytes) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, payload.hex()],
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._process.stdout is not None
        self.home, probe, place = self._process.stdout.readline().split()
        self.probe, self.place = bytes.fromhex(probe), bytes.fromhex(place)

    @property
    def mapped(self) -> bool:
        """Whether this process maps its memory, so that the kernel must keep it."""
        lines = map(str.split, Path("/proc/self/maps").read_text().splitlines())
        return str(decode_reference(self.place).inode) in {
            line[4] for line in lines if "/memfd:gradsum" in line
        }

    def kill(self) -> None:
        """Its memory stays where it is mapped."""
        self._process.kill()
        self._process.communicate(timeout=120)
