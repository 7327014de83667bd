"""Measures this machine's speed without gradsum: a TCP stream, a memory copy and an addition.

The stream runs over loopback between this process and another one. Memory is copied and added in
one thread, 64 MiB at a time, which exceeds all caches. The rates are the bytes of the result per
second; the memory traffic is twice that for a copy and three times for an addition.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np

from gradsum.proto.transport.stream_probe import StreamProbe, send_stream

_SECONDS: Final = 0.5  # duration of the TCP stream
_MEMORY: Final = 64 << 20  # bytes to copy and to add
_REPEATS: Final = 5  # measurements of memory, of which the median counts
_EXIT_TIMEOUT: Final = 10.0  # seconds for the sender to exit


class MachineRates(NamedTuple):
    """The measured TCP, memory copy and addition throughput of this machine, in GB/s."""

    stream_gb_per_second: float
    copy_gb_per_second: float
    add_gb_per_second: float


def probe() -> MachineRates:
    """Measure this machine's TCP, memory copy and addition throughput, in about a second.

    Raise Unreachable if the loopback TCP connection fails.
    """
    source = np.ones(_MEMORY // 4, dtype=np.float32)
    target = source.copy()
    return MachineRates(
        stream_rate(_SECONDS) / 1e9,
        _memory_rate(lambda: np.copyto(target, source)) / 1e9,
        _memory_rate(lambda: np.add(target, source, out=target)) / 1e9,
    )


def stream_rate(seconds: float) -> float:
    """Measure the throughput of a loopback TCP stream from another process, in bytes per second."""
    with StreamProbe() as receiver:
        words = ["-m", "gradsum.deploy.inspect.bench.probe", str(receiver.port), str(seconds)]
        with subprocess.Popen([sys.executable, *words], stderr=subprocess.DEVNULL) as sender:
            try:
                found = receiver.rate()
                sender.wait(_EXIT_TIMEOUT)
                return found
            finally:
                sender.kill()


def _memory_rate(pass_over: Callable[[], object]) -> float:
    pass_over()
    times = []
    for _ in range(_REPEATS):
        start = time.perf_counter()
        pass_over()
        times.append(time.perf_counter() - start)
    return _MEMORY / statistics.median(times)


if __name__ == "__main__":
    send_stream(int(sys.argv[1]), float(sys.argv[2]))
