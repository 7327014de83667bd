"""What the fake has seen of this rank: NCCL's launches, copies, memory and waits."""

import contextlib
import ctypes
import os
from pathlib import Path
from typing import NamedTuple

import torch

from tests.cuda.cases.common import fake
from tests.cuda.launch_order import Launch

fake.fake_pinned_peak.restype = ctypes.c_int64

_Observer = ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_void_p, ctypes.c_size_t)


class _Launch(ctypes.Structure):
    _fields_ = [
        ("group", ctypes.c_uint64),
        ("ranks", ctypes.c_int64),
        ("operation", ctypes.c_char_p),
        ("nbytes", ctypes.c_int64),
        ("is_aligned", ctypes.c_bool),
        ("thread", ctypes.c_char * 16),
    ]


def count_launches():
    return fake.fake_count_launches()


def list_launches(first=0, operation=None):
    """Return NCCL's launches over all communicators from the ``first`` on, or those of one kind."""
    launches = []
    for index in range(first, count_launches()):
        fake.fake_read_launch(index, ctypes.byref(raw := _Launch()))
        name, thread = raw.operation.decode(), raw.thread.decode()
        launches.append(Launch(raw.group, raw.ranks, name, raw.nbytes, raw.is_aligned, thread))
    return [each for each in launches if operation in (None, each.operation)]


def count_scatters(first):
    return len(list_launches(first, "reduce_scatter"))


def count_waits():
    """Return how often the host has waited for the GPU. gradsum's threads may wait for events."""
    return fake.fake_host_waits()


@contextlib.contextmanager
def observe_calls(observe):
    """Have the stream of each collective call ``observe(operation, input_bytes)`` before it."""

    @_Observer
    def observer(operation, address, nbytes):
        observe(operation.decode(), ctypes.string_at(address, nbytes))

    fake.fake_observe_calls(observer)
    try:
        yield
    finally:
        torch.cuda.synchronize()
        fake.fake_observe_calls(None)


def count_copied_bytes():
    """Return the bytes that have crossed the bus to the device, and those to the host."""
    return fake.fake_bus_bytes(0), fake.fake_bus_bytes(1)


class Costs(NamedTuple):
    """Bytes.

    Attributes:
        device: By how much the GPU's allocated memory has risen at most.
        held: The most pinned memory since the start of the process, and its shared memory.
    """

    to_device: int
    to_host: int
    device: int
    held: int


def measure_costs(run):
    """Call a function, and return its costs as a dict."""
    torch.cuda.synchronize()
    torch.cuda.reset_peak_memory_stats()
    allocated = torch.cuda.memory_allocated()
    uploaded, downloaded = count_copied_bytes()
    run()
    torch.cuda.synchronize()
    to_device, to_host = count_copied_bytes()
    device = torch.cuda.max_memory_allocated() - allocated
    held = fake.fake_pinned_peak() + _measure_shared_memory()
    return Costs(to_device - uploaded, to_host - downloaded, device, held)._asdict()


def _measure_shared_memory():
    """Return the bytes in the memfds that this process writes. Their readers are not charged."""
    maps = map(str.split, Path("/proc/self/maps").read_text().splitlines())
    own = {int(each[4]) for each in maps if each[1] == "rw-s" and "memfd:" in each[-2]}
    sizes = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # it has been closed meanwhile
            found = os.stat(f"/proc/self/fd/{name}")
            if found.st_ino in own and "memfd:" in os.readlink(f"/proc/self/fd/{name}"):
                sizes[found.st_ino] = 512 * found.st_blocks
    return sum(sizes.values())
