"""Lanes: the streams per device that run all copies to and from the host.

The outbound stream copies tensors to the host, and the inbound stream copies sums back. They are
created once because torch recycles a pool of 32 streams per device: with a stream per tensor,
copies would wait for other tensors and for the user's streams.

- Staging rings have an outbound stream of their own. They launch copies late, which would queue
  behind that of any tensor that the device has yet to compute.
- The gathers of sharded models have a download and an upload stream, since the GPU waits for them.
  Asynchronous reduce-scatters are launched on a third one, and share that upload stream.
- On GPUs, lanes come from the pool of high priority. The callbacks of futures make each stream of
  the other pool wait in turn.
- Only ``Ready.wait`` blocks the host on the device.
- Device memory stays allocated until the streams that use it are done.
- No call creates a context on an unused device. A new thread defaults to device 0, and a
  context there takes half a gigabyte from the rank that owns it.
"""

from __future__ import annotations

import contextlib
import ctypes
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final

import torch

from gradsum.errors import UsageError
from gradsum.worker.compat.tensors import toggle_negation
from gradsum.worker.interfaces import COMPLETION_THREAD, IO_THREAD
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors import accelerators

CODING_THREAD: Final = "gradsum-coding"
"""The name of the thread that launches the kernels of codings."""

STALL_THREAD: Final = "gradsum-stalls"
"""The name of the threads that look for the stalled calls of process groups."""

SCATTER_THREAD: Final = "gradsum-scatters"
"""The name of the threads that exchange the reduce-scatters of GPUs."""

GATHER_THREAD: Final = "gradsum-gathers"
"""The name of the threads that confirm the all-gathers of GPUs."""

TRANSFER_THREAD: Final = "gradsum-transfers"
"""The name of the threads that continue the sends and receives of process groups."""

UPLOAD_THREAD: Final = "gradsum-uploads"
"""The name of the threads that copy what a process group receives to a GPU."""

SUM_THREAD: Final = "gradsum-sums"
"""The name of the thread that runs the sums in one hop."""

_OWN_THREADS: Final = (
    IO_THREAD,
    COMPLETION_THREAD,
    CODING_THREAD,
    STALL_THREAD,
    SCATTER_THREAD,
    GATHER_THREAD,
    TRANSFER_THREAD,
    UPLOAD_THREAD,
    SUM_THREAD,
)

RELAXED: Final = 2
"""CU_STREAM_CAPTURE_MODE_RELAXED"""


class DeviceEvent:
    """An event and its copy stream, if any. Events of one stream complete in order."""

    __slots__ = ("_device", "completed", "event", "stream")

    def __init__(self, device: torch.device, event: Any, stream: Any = None) -> None:
        self.stream = stream
        self._device = device
        self.event = event
        self.completed = False

    def done(self) -> bool:
        """Return whether the event has completed.

        The I/O thread polls this. A query keeps the GIL, but freeing the event would release it.
        """
        if not self.completed:
            set_thread_device(self._device)
            self.completed = self.event.query()
        return self.completed

    def wait(self) -> None:
        """Block until the event has completed."""
        if not self.completed:
            self.event.synchronize()


class Lanes:
    """A device's outbound and inbound copy streams, which overlap with its computation."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = module = accelerators.get_module(device.type)
        options = {"priority": -1} if device.type == "cuda" else {}
        self._out, self._in, self._staged = (module.Stream(device, **options) for _ in range(3))
        # Each priority has a pool of its own. A stream that a script takes from that of -1 must not
        # be one of these, since it may wait for a rank that is waiting for this rank's shards.
        options = {"priority": -2} if device.type == "cuda" else {}
        self._download = module.Stream(device, **options)
        self._upload = module.Stream(device, **options)
        self._scatter = module.Stream(device, **options)

    @property
    def device(self) -> torch.device:
        return self._device

    def allocate_pinned(self, nbytes: int) -> torch.Tensor:
        """Allocate ``nbytes`` of uninitialized pinned host memory."""
        set_thread_device(self._device)  # torch's allocator queries events
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True)

    def require_no_capture(self, name: str = "") -> None:
        """Raise UsageError if a thread of the program is capturing a graph on this device."""
        if threading.current_thread().name in _OWN_THREADS:
            return
        if accelerators.is_capturing(self._device):
            raise UsageError(
                f"{f'tensor {name!r}' if name else 'a tensor'} cannot be sent within the capture "
                "of a CUDA graph: a replay would not send it, and no NCCL group has all its ranks",
                tensor=name or None,
                hint="sum outside of the graph, as with torch.cuda.make_graphed_callables(), or "
                "use uncompressed DistributedDataParallel with an NCCL group of all workers",
            )

    def record_event(self) -> DeviceEvent:
        """Record an event on the calling thread's current stream, which must not be capturing."""
        self.require_no_capture()
        return DeviceEvent(self._device, self._module.current_stream(self._device).record_event())

    def run_outbound(
        self, work: Callable[[], None], uses: Sequence[torch.Tensor], after: Sequence[Ready]
    ) -> DeviceEvent:
        """Run ``work`` on the device-to-host stream and return its completion event.

        Args:
            work: Launches the copies and kernels.
            uses: The device tensors that it reads or writes.
            after: Events that the stream waits for first.
        """
        return self._run(self._out, work, uses, after)

    def run_staged(
        self, work: Callable[[], None], uses: Sequence[torch.Tensor], after: Sequence[Ready]
    ) -> DeviceEvent:
        """Run ``work`` on the stream of the staging rings; otherwise like ``run_outbound``."""
        return self._run(self._staged, work, uses, after)

    def run_inbound(
        self, work: Callable[[], None], uses: Sequence[torch.Tensor], after: Sequence[Ready]
    ) -> DeviceEvent:
        """Run ``work`` on the host-to-device stream; otherwise like ``run_outbound``."""
        return self._run(self._in, work, uses, after)

    def run_download(self, work: Callable[[], None], after: Ready) -> DeviceEvent:
        """Run ``work`` on the gathers' stream to the host. The caller keeps its tensors alive."""
        return self._run(self._download, work, (), [after])

    def run_upload(self, work: Callable[[], None]) -> DeviceEvent:
        """Run ``work`` on the gathers' stream to the device. The caller keeps its tensors alive."""
        return self._run(self._upload, work, (), ())

    def run_scatter(self, work: Callable[[], None], uses: Sequence[torch.Tensor]) -> None:
        """Run ``work`` on the stream of asynchronous scatters, behind the current stream."""
        self._run(self._scatter, work, uses, [self.record_event()])

    def upload_stream(self) -> AbstractContextManager[Any]:
        """Return a context manager that makes the stream of ``run_upload`` current."""
        return self._on(self._upload)

    def _run(
        self,
        stream: Any,
        work: Callable[[], None],
        uses: Sequence[torch.Tensor],
        after: Sequence[Ready],
    ) -> DeviceEvent:
        with self._on(stream):
            for point in after:
                _wait_for_event(stream, point)
            with torch.inference_mode():  # in this mode every tensor can be written
                work()
            for tensor in uses:
                _record_stream(tensor, stream)
            return DeviceEvent(self._device, stream.record_event(), stream)

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        """Start a non-blocking copy between host and device. Call it from a ``work`` function."""
        target.copy_(source, non_blocking=True)

    def inbound_stream(self) -> AbstractContextManager[Any]:
        """Return a context manager that makes the host-to-device stream current."""
        return self._on(self._in)

    @contextlib.contextmanager
    def _on(self, stream: Any) -> Iterator[None]:
        set_thread_device(self._device)
        with accelerators.use_stream(stream):
            yield

    def wait_event(self, end: Ready, *tensors: torch.Tensor) -> None:
        """Make the current stream wait for the event ``end``, and record its use of ``tensors``."""
        caller = self._module.current_stream(self._device)
        _wait_for_event(caller, end)
        for tensor in tensors:
            _record_stream(tensor, caller)

    def record_use(self, *tensors: torch.Tensor) -> None:
        """Keep the memory of tensors from being reused until the current stream is done."""
        for tensor in tensors:
            _record_stream(tensor, self._module.current_stream(self._device))


def _record_stream(tensor: torch.Tensor, stream: Any) -> None:
    # For a conjugate or negative view, torch would record a temporary copy and write it back.
    if tensor.is_conj():
        tensor = tensor.conj()
    if tensor.is_neg():
        tensor = toggle_negation(tensor)
    tensor.record_stream(stream)


def _wait_for_event(stream: Any, point: Ready) -> None:
    if isinstance(point, DeviceEvent) and not point.completed:
        stream.wait_event(point.event)


_lanes: Final[dict[torch.device, Lanes]] = {}
_lanes_lock: Final = threading.Lock()


def lanes_of(device: torch.device) -> Lanes | None:
    """Return the cached copy streams of a device, or None if it has no streams."""
    if not accelerators.has_streams(device):
        return None
    lanes = _lanes.get(device)
    if lanes is None:
        with _lanes_lock:  # autograd runs each device's hooks on a separate thread
            lanes = _lanes.get(device) or _lanes.setdefault(device, Lanes(device))
    return lanes


_thread: Final = threading.local()


def set_thread_device(device: torch.device) -> None:
    """Set the current device on gradsum's own threads. Do nothing on user threads."""
    if getattr(_thread, "device", None) == device:
        return
    if threading.current_thread().name in _OWN_THREADS:
        accelerators.get_module(device.type).set_device(device)
        if device.type == "cuda":
            _allow_captures()
        _thread.device = device


def _allow_captures() -> None:
    """Let other threads capture CUDA graphs while this one queries events and starts copies.

    By default such a call on any thread aborts a capture with an error. Torch has no Python
    function for the mode of a thread, so the driver is called.
    """
    mode = ctypes.c_int(RELAXED)
    with contextlib.suppress(OSError, AttributeError):  # ROCm has another driver
        ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))
