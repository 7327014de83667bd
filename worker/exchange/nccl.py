"""Creates and ends private NCCL backends."""

from __future__ import annotations

import logging
import os
import re
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

import torch

from gradsum.worker.compat.c10d import create_nccl_backend, create_nccl_options, is_nccl2
from gradsum.worker.tensors.accelerators import synchronize_device

log = logging.getLogger(__name__)

END_TIMEOUT: Final = 10.0
"""Seconds to wait for NCCL to shut down, and to abort."""

DRAIN_TIMEOUT: Final = 10.0
"""Seconds to wait for a GPU's kernels before its cache is emptied."""

MEMORY_REMEDY: Final = (
    "NCCL allocates outside of torch's cache, so leave about 1 GiB of the GPU free: use a smaller "
    "batch, stop other processes on it, or lower NCCL_BUFFSIZE or NCCL_MAX_NCHANNELS"
)

_USUAL_BYTES: Final = 1 << 30  # of free memory, which suffice for most communicators
_AMPLE_BYTES: Final = 4 << 30  # the same for the largest
_CUDA_FAILURE: Final = re.compile("unhandled ?cuda|out of memory", re.IGNORECASE)
"""Matches ncclUnhandledCudaError and cudaErrorMemoryAllocation, which torch gives only as text."""

_WATCHDOG_SECONDS: Final = 1.5  # nccl2's watchdog looks at its calls once a second
_BLOCKING_WAIT: Final = ("TORCH_NCCL_BLOCKING_WAIT", "NCCL_BLOCKING_WAIT")


def connect(store: Any, rank: int, size: int, device: torch.device, timeout: timedelta) -> Any:
    """Create a backend, and block until all of its ranks have connected."""
    torch.cuda.set_device(device)  # a new thread would use device 0
    make_room(device)
    backend = create_nccl_backend(store, rank, size, create_nccl_options(timeout), device)
    warm_up(backend, device)
    return backend


def make_room(device: torch.device) -> None:
    """Empty torch's cache if the GPU may lack the memory for a new communicator.

    Emptying it waits for all kernels. One of them may be a receive whose sender wants to connect
    first, and that wait cannot be interrupted. So another thread waits for the kernels, and the
    cache stays as it is if they do not end in time.
    """
    free, _ = torch.cuda.mem_get_info(device)
    if free >= _AMPLE_BYTES:
        return

    def drain() -> None:
        torch.cuda.set_device(device)
        synchronize_device(device)

    thread = threading.Thread(target=drain, name="gradsum-drain", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # no thread starts during finalization
        return
    thread.join(DRAIN_TIMEOUT)
    if not thread.is_alive():
        torch.cuda.empty_cache()


def describe_shortage(device: torch.device, error: Exception, *, is_connecting: bool) -> str:
    """Describe the GPU's memory if a lack of it has probably caused NCCL's error, or return "".

    Little free memory is evidence only if NCCL ``is_connecting``, after ``make_room``. At other
    times torch's cache fills the GPU of a healthy job too.
    """
    if _CUDA_FAILURE.search(str(error)):
        enough = _AMPLE_BYTES
    elif is_connecting:
        enough = _USUAL_BYTES
    else:
        return ""
    try:
        free, total = torch.cuda.mem_get_info(device)
    except RuntimeError:  # after a fault of a kernel, every call of CUDA fails
        return ""
    if free >= enough:
        return ""
    return (
        f"GPU {device} of {socket.gethostname()} is probably out of memory, "
        f"with {free >> 20} MiB free of {total >> 20} MiB"
    )


def warm_up(backend: Any, device: torch.device) -> None:
    """Make a backend's first call, which connects its ranks."""
    torch.cuda.set_device(device)
    backend.allreduce([torch.zeros(1, device=device)]).wait()


def has_blocking_wait() -> bool:
    """Return whether the ``wait`` of NCCL's calls blocks the host. They then have no watchdog."""
    return any(os.environ.get(name, "0") != "0" for name in _BLOCKING_WAIT)


def wait_on_stream(work: Any) -> None:
    """Make the current stream wait for a call of NCCL, without blocking the host."""
    if has_blocking_wait():
        work.get_future().wait()
    else:  # this also releases the tensors, which the watchdog would keep until the next call
        work.wait()


def shut_down(backend: Any, device: torch.device) -> None:
    """Finish the running calls, and end a backend that may still be sending to other machines.

    NCCL's shutdown waits for the machine's other ranks, which may be waiting for this one.
    """
    synchronize_device(device)  # NCCL's watchdog limits this
    if not _end_in_time(_finalize, backend, device):
        _end_in_time(abort, backend, device)


def release(backend: Any, device: torch.device) -> None:
    """End a backend without its other ranks, as torch does at exit. Its calls must have ended."""
    _end_in_time(_abort_and_finalize if is_nccl2(type(backend)) else abort, backend, device)


def retire_calls(last: Any) -> None:
    """Let a backend without a watchdog forget its ended calls, which an abort would fail."""
    with suppress(RuntimeError):  # the abort reports it
        if last.is_completed():
            last.wait()


def _abort_and_finalize(backend: Any, device: torch.device) -> None:
    time.sleep(_WATCHDOG_SECONDS)  # a call that the watchdog still holds would count as failed
    abort(backend, device)
    _finalize(backend, device)  # after an abort, this waits for no other rank


def _end_in_time(
    end: Callable[[Any, torch.device], None], backend: Any, device: torch.device
) -> bool:
    thread = threading.Thread(target=end, args=(backend, device), name="gradsum-end", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # no thread starts during finalization
        abort(backend, device)
        return True
    thread.join(END_TIMEOUT)
    return not thread.is_alive()


def _finalize(backend: Any, device: torch.device) -> None:
    try:
        torch.cuda.set_device(device)
        backend.shutdown()
    except RuntimeError as error:
        log.warning("could not shut down an NCCL process group: %s", error)


def abort(backend: Any, device: torch.device) -> None:
    """Abort the backend's kernels, which would otherwise wait for a failed rank."""
    try:
        torch.cuda.set_device(device)  # a new thread would use device 0
        backend.abort()
    except RuntimeError as error:
        log.warning("could not abort an NCCL process group: %s", error)
