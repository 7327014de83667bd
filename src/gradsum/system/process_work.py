"""Reads how much the threads, child processes and TCP connections of this process have done.

Anything that the kernel does not show counts as zero.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import resource
import socket
import struct
import time
from collections.abc import Container
from pathlib import Path
from typing import Final, NamedTuple

import psutil

_libc: Final = ctypes.CDLL(None)
_TcpInfo: Final = ctypes.c_char * 512  # a type that nothing holds is cyclic garbage

_TICKS: Final = os.sysconf("SC_CLK_TCK")  # in a second
_PAGE: Final = os.sysconf("SC_PAGE_SIZE")
_CLOCK_NANOSLEEP: Final = {"x86_64": "230", "aarch64": "115"}.get(platform.machine())
_TIMER_ABSTIME: Final = 1
_TCP_INFO: Final = struct.Struct("120xQQ")  # up to tcpi_bytes_acked and tcpi_bytes_received
_TCP_TIMES: Final = struct.Struct("168xQQ")  # up to tcpi_busy_time and tcpi_rwnd_limited
_IO_FIELDS: Final = ("rchar:", "wchar:", "read_bytes:", "write_bytes:")


class Work(NamedTuple):
    """What a thread, a process or a connection has done so far.

    Attributes:
        seconds: Its time on a processor.
        nbytes: What it has read and written.
        started: When it began at the latest, in monotonic seconds.
        awaits_storage: Whether it is inside a file system, as in ``fsync``.
    """

    seconds: float = 0.0
    nbytes: int = 0
    started: float = 0.0
    awaits_storage: bool = False


def list_tasks(excluded: Container[int | None]) -> dict[int, Path]:
    """Return the directories in /proc of this process's threads and descendants, by ID."""
    tasks: dict[int, Path] = {}
    with contextlib.suppress(OSError, psutil.Error):
        threads = Path("/proc/self/task").iterdir()
        tasks |= {int(each.name): each for each in threads if int(each.name) not in excluded}
        children = psutil.Process().children(recursive=True)
        tasks |= {child.pid: Path("/proc", str(child.pid)) for child in children}
    return tasks


def read_task(task: Path) -> Work:
    """Return the work of a thread, or of a process with its threads."""
    fields = _read(task / "stat").rpartition(")")[2].split()
    if len(fields) < 20:  # it has ended
        return Work()
    state, page_faults, started = fields[0], int(fields[9]), (int(fields[19]) + 1) / _TICKS
    seconds = sum(map(int, fields[11:13])) / _TICKS
    if scheduled := _read(task / "schedstat").split():  # more precise, but of one thread
        seconds = max(seconds, int(scheduled[0]) / 1e9)
    words = _read(task / "io").split()
    pairs = zip(words[::2], words[1::2], strict=False)
    nbytes = sum(int(count) for name, count in pairs if name in _IO_FIELDS) + page_faults * _PAGE
    awaits_fuse = _read(task / "wchan") == "request_wait_answer"
    started += time.monotonic() - time.clock_gettime(time.CLOCK_BOOTTIME)
    return Work(seconds, nbytes, started, state == "D" or awaits_fuse)


def read_sleep(task: Path) -> float:
    """Return the seconds until a task's sleep ends, or 0 if it does anything else."""
    number, *arguments = _read(task / "syscall").split() or [""]
    if number != _CLOCK_NANOSLEEP:
        return 0.0
    clock, flags, address = (int(word, 16) for word in arguments[:3])
    try:
        with open(task / "mem", "rb", buffering=0) as memory:
            whole, nanoseconds = struct.unpack("qq", os.pread(memory.fileno(), 16, address))
        now = time.clock_gettime(clock) if flags & _TIMER_ABSTIME else 0.0
    except OSError, OverflowError, struct.error:
        return 0.0
    return max(float(whole + nanoseconds / 1e9 - now), 0.0)


def read_reaped_seconds() -> float:
    """Return the processor time of the children that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def list_sockets() -> dict[str, int]:
    """Return the descriptors of this process's sockets, by a name that is not reused."""
    sockets = {}
    with contextlib.suppress(OSError):
        for descriptor in os.listdir("/proc/self/fd"):
            with contextlib.suppress(OSError):
                if (name := os.readlink(f"/proc/self/fd/{descriptor}")).startswith("socket:"):
                    sockets[name] = int(descriptor)
    return sockets


def read_socket_bytes(descriptor: int) -> int:
    """Return the bytes that a TCP connection has delivered and received."""
    return sum(_read_tcp_info(descriptor, _TCP_INFO))


def read_sending_seconds(descriptor: int) -> float:
    """Return how long a TCP connection has had data in flight, unless the receiver held it up."""
    busy, held = _read_tcp_info(descriptor, _TCP_TIMES)
    return (busy - held) / 1e6


def _read_tcp_info(descriptor: int, fields: struct.Struct) -> tuple[int, ...]:
    info = _TcpInfo()
    size = ctypes.c_uint(fields.size)
    _libc.getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size))
    return fields.unpack_from(info.raw)


def read_machine_bytes() -> int:
    """Return the bytes that the disks and network cards of this machine have moved."""
    try:
        disks, cards = psutil.disk_io_counters(), psutil.net_io_counters(pernic=True)
    except OSError, NotImplementedError:
        return 0
    sent = sum(card.bytes_sent + card.bytes_recv for name, card in cards.items() if name != "lo")
    return int(sent + (disks.read_bytes + disks.write_bytes if disks else 0))


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
