"""The one place that asks torch about accelerators, so that other code need not name CUDA.

Devices without streams, such as MPS, take the same blocking paths as the CPU.
"""

from __future__ import annotations

import functools
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

import torch
import torch.distributed as dist

from gradsum.worker.compat.tensors import get_custom_device_type

_STREAM_FUNCTIONS: Final = ("Stream", "Event", "stream", "current_stream", "device", "set_device")
_is_own_synchronization: Final = ContextVar("is_own_synchronization", default=False)


@functools.cache
def get_module(device_type: str) -> Any:
    """Return torch's module for a type of device, such as ``torch.cuda``, or None."""
    try:
        return torch.get_device_module(device_type)
    except RuntimeError:  # meta
        return None


@functools.cache
def _has_streams(device_type: str) -> bool:
    module = get_module(device_type)
    return device_type != "cpu" and all(hasattr(module, name) for name in _STREAM_FUNCTIONS)


def has_streams(device: torch.device) -> bool:
    """Return whether a device has streams, events and pinned host memory."""
    return _has_streams(device.type)


def is_capturing(device: torch.device) -> bool:
    """Return whether the calling thread is capturing a graph on this type of device."""
    module = get_module(device.type)
    if not has_streams(device) or not hasattr(module, "is_current_stream_capturing"):
        return False
    is_used = getattr(module, "is_initialized", lambda: True)()
    return bool(is_used and module.is_current_stream_capturing())


def find_accelerator_type() -> str | None:
    """Return the type of this machine's accelerators with streams, without creating a context."""
    for name in (get_custom_device_type(), "cuda", "xpu"):
        if _has_streams(name) and get_module(name).is_available():
            return str(name)
    return None


@contextmanager
def use_stream(stream: Any) -> Iterator[None]:
    """Make a stream and its device current.

    torch's own ``stream()`` ends by setting the former device, which creates a context on it. That
    is device 0 on a new thread, and costs the rank that owns it half a gigabyte.
    """
    module = get_module(stream.device.type)
    with module.device(stream.device), module.stream(stream):
        yield


def synchronize_device(device: torch.device) -> None:
    """Wait for the kernels of a device, but not for the script's sums, as its own calls would."""
    token = _is_own_synchronization.set(True)
    try:
        get_module(device.type).synchronize(device)
    finally:
        _is_own_synchronization.reset(token)


def is_own_synchronization() -> bool:
    """Return whether this thread is in ``synchronize_device``."""
    return _is_own_synchronization.get()


def get_rng_state(device: torch.device) -> torch.Tensor | None:
    """Return the state of an accelerator's default generator, or None if it has none of its own."""
    read = None if device.type == "cpu" else getattr(get_module(device.type), "get_rng_state", None)
    return None if read is None else read(device)


def set_rng_state(state: torch.Tensor, device: torch.device) -> None:
    """Restore a result of ``get_rng_state``."""
    get_module(device.type).set_rng_state(state.cpu(), device)


@functools.cache
def identify_gpu(device: torch.device) -> str:
    """Return an identifier that only users of this GPU share, or "" if NCCL cannot use it."""
    if device.type != "cuda" or not (dist.is_available() and dist.is_nccl_available()):
        return ""
    found = torch.cuda.get_device_properties(device)
    return str(getattr(found, "uuid", f"{socket.gethostname()} {device.index}"))
