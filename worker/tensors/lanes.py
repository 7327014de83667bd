"""Lanes: two CUDA streams for each device, on which all copies to and from the host run.

One lane carries tensors out, one carries sums in. They are made once, since torch has only 32
streams for each device and gives them out again after that: a lane for each tensor would soon wait
for other tensors, and for streams of the user. Rules:

- Nothing here makes the host wait for the device, except ``Ready.wait``.
- Memory on the device stays reserved until the lanes that use it are done.
- No call makes a CUDA context on a device that the process does not use: a new thread's current
  device is 0, and a context there takes half a gigabyte from the rank that owns it.
"""

from __future__ import annotations

import contextlib
import ctypes
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, Protocol

import torch

from gradsum.worker.interfaces import IO_THREAD
from gradsum.worker.protocol.rounds import Ready

CODING_THREAD: Final = "gradsum-coding"
"""The name of the thread that launches the kernels of codings."""

RELAXED: Final = 2
"""CU_STREAM_CAPTURE_MODE_RELAXED"""


class Lanes(Protocol):
    """The copies between one device and the host, which run beside the device's computation."""

    def allocate_pinned(self, nbytes: int) -> torch.Tensor:
        """Bytes of host memory from and to which copies are asynchronous, not initialised."""

    def record_event(self) -> Ready:
        """The end of all work that the calling thread has started on the device so far."""

    def run_outbound(
        self, work: Callable[[], None], uses: Sequence[torch.Tensor], after: Sequence[Ready]
    ) -> Ready:
        """Run ``work`` on the lane out, behind the points in ``after``; returns its end.

        uses: tensors on the device that the work reads or writes.
        """

    def run_inbound(
        self, work: Callable[[], None], uses: Sequence[torch.Tensor], after: Sequence[Ready]
    ) -> Ready:
        """The same on the lane in."""

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        """Copy between host and device. To be called by ``work``."""

    def inbound_stream(self) -> AbstractContextManager[Any]:
        """Work that the calling thread starts inside the block runs on the lane in."""

    def wait_event(self, end: Ready, tensor: torch.Tensor) -> None:
        """Later work of the calling thread, which uses the tensor, waits for a point on a lane."""


class CudaPoint:
    """A CUDA event. stream: its lane, if any. The events of one lane complete in order."""

    __slots__ = ("_device", "event", "stream")

    def __init__(
        self, device: torch.device, event: torch.cuda.Event, stream: torch.cuda.Stream | None = None
    ) -> None:
        self.stream = stream
        self._device = device
        self.event: torch.cuda.Event | None = event

    def done(self) -> bool:
        """Whether the device has passed it. The I/O thread asks again and again."""
        event = self.event
        if event is not None:
            settle_on(self._device)
            if not event.query():
                return False
            self.event = None
        return True

    def wait(self) -> None:
        """Block until it has."""
        event = self.event
        if event is not None:
            event.synchronize()


class CudaLanes:
    """The Lanes of a CUDA device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._out = torch.cuda.Stream(device)
        self._in = torch.cuda.Stream(device)

    def allocate_pinned(self, nbytes: int) -> torch.Tensor:
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True)

    def record_event(self) -> CudaPoint:
        return CudaPoint(self._device, torch.cuda.current_stream(self._device).record_event())

    def run_outbound(
        self, work: Callable[[], None], uses: Sequence[torch.Tensor], after: Sequence[Ready]
    ) -> CudaPoint:
        return self._run(self._out, work, uses, after)

    def run_inbound(
        self, work: Callable[[], None], uses: Sequence[torch.Tensor], after: Sequence[Ready]
    ) -> CudaPoint:
        return self._run(self._in, work, uses, after)

    def _run(
        self,
        stream: torch.cuda.Stream,
        work: Callable[[], None],
        uses: Sequence[torch.Tensor],
        after: Sequence[Ready],
    ) -> CudaPoint:
        with self._on(stream):
            for point in after:
                _follow(stream, point)
            with torch.inference_mode():  # in this mode every tensor can be written
                work()
            for tensor in uses:
                tensor.record_stream(stream)
            return CudaPoint(self._device, stream.record_event(), stream)

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        target.copy_(source, non_blocking=True)

    def inbound_stream(self) -> AbstractContextManager[Any]:
        return self._on(self._in)

    @contextlib.contextmanager
    def _on(self, stream: torch.cuda.Stream) -> Iterator[None]:
        """Without the outer block, leaving the inner one would make a context on device 0."""
        settle_on(self._device)
        with torch.cuda.device(self._device), torch.cuda.stream(stream):
            yield

    def wait_event(self, end: Ready, tensor: torch.Tensor) -> None:
        caller = torch.cuda.current_stream(self._device)
        _follow(caller, end)
        tensor.record_stream(caller)


def _follow(stream: torch.cuda.Stream, point: Ready) -> None:
    event = point.event if isinstance(point, CudaPoint) else None
    if event is not None:  # None: the device has passed it
        stream.wait_event(event)


_lanes: Final[dict[torch.device, Lanes]] = {}
_making: Final = threading.Lock()


def lanes_of(device: torch.device) -> Lanes | None:
    """The lanes of a device, the same at every call; None for CPUs, which need no copies."""
    if device.type != "cuda":
        return None
    found = _lanes.get(device)
    if found is None:
        with _making:  # hooks of several devices run in threads of their own
            found = _lanes.get(device) or _lanes.setdefault(device, CudaLanes(device))
    return found


_thread: Final = threading.local()


def settle_on(device: torch.device) -> None:
    """If this is a thread of gradsum, make the device its current one. Other threads are the
    user's, and keep theirs."""
    if getattr(_thread, "device", None) == device:
        return
    if threading.current_thread().name in (IO_THREAD, CODING_THREAD):
        torch.cuda.set_device(device)
        _allow_captures()
        _thread.device = device


def _allow_captures() -> None:
    """Let other threads capture CUDA graphs while this one queries events and starts copies.

    By default such a call of any thread ends a capture with an error. Torch has no Python function
    for the mode of a thread, so the driver is called.
    """
    mode = ctypes.c_int(RELAXED)
    with contextlib.suppress(OSError, AttributeError):  # ROCm has another driver
        ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))
