"""Adds latency to emulated links in user space, for kernels without netem.

Each link gets its own bridge, connected to the common bridge by a virtual wire: a process that
delays every frame between two TAP interfaces. These pass TCP's large segments whole, so that a
wire of 200 Mbit/s needs little CPU time.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from contextlib import ExitStack, suppress
from typing import Final

from benchmarks.harness.errors import Unavailable
from benchmarks.harness.namespaces import Namespace
from benchmarks.harness.spec import ROOT

_WITHIN: Final = 30.0  # seconds for a wire to start or end
_FRAME: Final = 1 << 17  # bytes; more than the largest segment with its headers
_QUEUE: Final = 10_000  # frames that can wait while the wire has no core

# From linux/if_tun.h.
_TUNSETIFF: Final = 0x400454CA
_TUNSETOFFLOAD: Final = 0x400454D0
_TAP_FLAGS: Final = 0x0002 | 0x1000 | 0x4000  # IFF_TAP, IFF_NO_PI, IFF_VNET_HDR
_OFFLOADS: Final = 0x01 | 0x02 | 0x04 | 0x08  # TUN_F_CSUM, TUN_F_TSO4, TUN_F_TSO6, TUN_F_TSO_ECN


class Delays:
    """The virtual wires that add latency to emulated links, equally in both directions."""

    def __init__(self, milliseconds: float) -> None:
        self._delay = milliseconds
        self._wires: list[subprocess.Popen[bytes]] = []

    def insert(self, switch: Namespace, name: str, bridge: str) -> str:
        """Create a bridge with a delayed connection to an existing one, and return its name."""
        ends = {f"{name}n": name, f"{name}f": bridge}
        with ExitStack() as stack:
            taps = switch.run_function(lambda: [_create_tap(tap, stack) for tap in ends])
            switch.run_ip(
                f"link add name {name} up type bridge",
                *(f"link set dev {tap} master {ends[tap]} txqueuelen {_QUEUE} up" for tap in ends),
            )
            arguments = self._delay / 1e3, *taps, os.getpid()
            words = [sys.executable, "-m", __name__, *map(str, arguments)]
            pipe = subprocess.PIPE
            wire = subprocess.Popen(words, stdin=pipe, stdout=pipe, pass_fds=taps, cwd=ROOT)
        self._wires.append(wire)
        assert wire.stdout is not None
        if not select.select([wire.stdout], [], [], _WITHIN)[0] or not wire.stdout.readline():
            raise Unavailable(f"the wire {name} has not started")
        return name

    def close(self) -> None:
        """Terminate the processes that emulate latency."""
        for wire in self._wires:
            wire.terminate()
        for wire in self._wires:
            wire.communicate(timeout=_WITHIN)


def _create_tap(name: str, stack: ExitStack) -> int:
    """Return the descriptor of a new interface, which exists while any process has it open."""
    try:
        tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        stack.callback(os.close, tap)
        fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_FLAGS))
        fcntl.ioctl(tap, _TUNSETOFFLOAD, _OFFLOADS)
    except OSError as error:
        raise Unavailable(f"cannot create a TAP interface: {error}") from None
    return tap


def _carry_frames(delay: float, near: int, far: int, owner: int) -> None:
    """Write each frame of one interface to the other after ``delay`` seconds, until stdin ends."""
    frames: deque[tuple[float, int, bytes]] = deque()
    parent = sys.stdin.fileno()
    print("ready", flush=True)
    while frames or os.getppid() == owner:  # a fork of the owner can keep stdin open
        timeout = max(0.0, frames[0][0] - time.monotonic()) if frames else 1.0
        for source in select.select([near, far, parent], [], [], timeout)[0]:
            if source == parent:
                return
            target = far if source == near else near
            with suppress(BlockingIOError):
                while True:
                    frames.append((time.monotonic() + delay, target, os.read(source, _FRAME)))
        while frames and frames[0][0] <= time.monotonic():
            _, target, frame = frames.popleft()
            os.write(target, frame)


if __name__ == "__main__":
    _carry_frames(float(sys.argv[1]), *map(int, sys.argv[2:]))
