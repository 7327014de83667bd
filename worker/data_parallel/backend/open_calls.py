"""The record of a process group's unfinished calls, whichever engine runs them.

Each call gets one ``OpenCall`` where it enters the group. A Work keeps its tensors alive, so
``OpenCalls`` holds it only for as long as some reader needs it:

- Barriers and stalls.py read the sums on the servers, until their outputs have been written.
- order.py and stalls.py read the collectives on GPUs, if the group keeps NCCL's order. Once a
  stream has waited for one, an event replaces its Work.
- lost_ranks.py reads the calls of Gloo and NCCL, if the job can restart. It holds a Work weakly,
  and then reads the same event.
- sharded_calls.py waits for the last asynchronous collective of NCCL, with or without the order.

A signal handler or a finalizer may synchronize the device at any point. So readers get copies of
the lists, and the only lock is reentrant.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, Final, cast

import torch
import torch.distributed as dist

from gradsum.worker.calls.aliasing import find_span
from gradsum.worker.calls.chunks import HandleGroup
from gradsum.worker.calls.entry import Sum
from gradsum.worker.compat.c10d import unwrap_result
from gradsum.worker.data_parallel.backend.async_scatters import ScatterWork
from gradsum.worker.data_parallel.backend.work import (
    NO_TIMEOUT,
    CarriedWork,
    HandledWork,
    QueuedWork,
    SumWork,
    TransferWork,
)
from gradsum.worker.protocol.handle import Handle
from gradsum.worker.tensors.accelerators import is_capturing
from gradsum.worker.tensors.lanes import DeviceEvent, set_thread_device
from gradsum.worker.tensors.wire_bytes import dtype_name

TRANSFERS: Final = ("send", "recv", "recv_anysource")
_PEER_ARGUMENTS: Final = {"send": "dstRank", "recv": "srcRank"}


class OpenCall:
    """A call of a process group, which needs the job's ranks ``peers``.

    ``device`` is the GPU of its tensors. In a group without NCCL, only ``set_tensors`` sets it.
    """

    def __init__(self, name: str, peers: frozenset[int], device: torch.device | None) -> None:
        self.description = name
        self.peers = peers
        self.device: Any = device
        self.uses_gloo = device is None  # rather than NCCL, if it is forwarded
        self.thread = threading.get_ident()
        self.since = time.monotonic()
        self.is_bucket = False  # it completes only when its backward pass is collected
        self.is_diverted = False  # --compare gives this sum to Gloo or NCCL, also with keys
        self.sampled: Any = None  # its SampledCall under --verify
        self.end: DeviceEvent | None = None
        self.end_time = 0.0  # when that event was recorded

        # Its place in NCCL's order.
        self.is_ordered = False
        self.number = -1
        self.is_nccl = False  # NCCL runs all of it, and so orders it against its other calls
        self.has_instant_future = False  # its future is complete as soon as it has been started
        self.holds_up_others = False  # a later call would have completed without it
        self.work: Any = None
        self._tensors: list[torch.Tensor] = []

        # The method of Gloo or NCCL that runs it, and its Work, if losses are watched.
        self.method = ""
        self.weak_work: weakref.ref[Any] | None = None

    def set_tensors(self, tensors: list[torch.Tensor]) -> None:
        """Hold the call's GPU tensors, and record their addresses for ``select_overlapping``."""
        first = tensors[0]
        name = self.description.strip("_")
        self.description = f"{name} of {first.numel()} x {dtype_name(first.dtype)}"
        self.device = first.device
        self._tensors = tensors
        self._spans: list[tuple[int, int]] = []
        for tensor in tensors:
            with suppress(RuntimeError):  # it has no memory of its own, as if it is sparse
                if span := find_span(unwrap_result(tensor)):
                    self._spans.append((span.start, span.stop))
        self._start = min((start for start, _ in self._spans), default=0)
        self._stop = max((stop for _, stop in self._spans), default=0)

    def set_work(self, work: Any, *, is_nccl: bool) -> None:
        """Record the Work with which the call has been started."""
        is_nccl = is_nccl and not isinstance(work, ScatterWork | TransferWork)  # may end a batch
        is_carried = isinstance(work, CarriedWork | HandledWork)  # the current stream follows it
        is_carried = is_carried and not isinstance(work, QueuedWork)
        self.work, self.is_nccl = work, is_nccl and not is_carried
        self.has_instant_future = is_nccl or is_carried
        if work is None and self.end is None:
            self.record_event()
        if work is None or is_carried:
            self.record_end()

    def select_overlapping(self, calls: list[OpenCall]) -> list[OpenCall]:
        """Return those of the calls that share memory with this one."""
        near = [call for call in calls if call._start < self._stop and self._start < call._stop]
        return [call for call in near if _overlap(self._spans, call._spans)]

    def would_block(self) -> bool:
        """Return whether ``wait`` would block the host."""
        work = self.work
        if work is None or self.has_instant_future:
            return False
        if isinstance(work, SumWork):
            return bool(work.list_open())
        if isinstance(work, ScatterWork):
            return work.would_block()
        if isinstance(work, TransferWork):
            return not work.has_ended()
        if isinstance(work, QueuedWork):
            return not work.is_completed()
        return not work.get_future().done()

    def find_error(self) -> Exception | None:
        """Return the error of a call that has failed. NCCL's watchdog reports those of NCCL."""
        work = self.work
        if work is None or self.is_nccl or self.would_block():
            return None
        if isinstance(work, SumWork | QueuedWork):
            return work.exception()
        if isinstance(work, TransferWork):  # it has ended, and no stream must wait for it yet
            return None
        try:
            self.wait()
        except RuntimeError as error:
            return error
        return None

    def has_succeeded(self) -> bool:
        """Return whether all streams may use the call's memory."""
        if self.would_block() or self.find_error() is not None:
            return False
        work = self.work
        if work is not None:
            return bool(work.is_completed())
        return self.end is None or self.end.done()

    def is_in_backend(self) -> bool:
        """Return whether Gloo or NCCL has neither completed nor failed a forwarded call."""
        work = None if self.weak_work is None else self.weak_work()
        try:
            if self.device is not None:
                set_thread_device(self.device)
            if work is not None:
                return not work.is_completed()
            if self.end is not None:
                return not self.end.done()
        except RuntimeError:
            return False
        return self.weak_work is None  # the backend's method has not returned yet

    def wait(self, timeout: timedelta = NO_TIMEOUT) -> None:
        """Make the current stream wait for the call."""
        work, tensors = self.work, self._tensors
        if isinstance(work, ScatterWork):
            work.join(timeout)
            self.record_end()
        elif work is not None:
            work.wait(timeout)
            self.record_end()
            if self.is_nccl:  # it has released them, but their own stream may not have waited
                self._tensors = tensors
        elif self.end is not None and not self.end.done():
            stream = torch.cuda.current_stream(self.device)
            if self.end.stream is None or self.end.stream != stream:
                stream.wait_event(self.end.event)

    def record_end(self) -> None:
        """Note that the current stream has waited for the call, and release its tensors."""
        work = self.work
        if isinstance(work, SumWork):
            self.end = work.get_last_copy()
        elif isinstance(work, ScatterWork):
            self.end = cast(DeviceEvent | None, work.end)
        elif isinstance(work, QueuedWork):  # all streams can use its tensors
            self.end = None
        elif work is not None:  # NCCL's own event cannot be kept without its tensors
            self.record_event()
        self.release_tensors()

    def record_event(self) -> DeviceEvent:
        """Record ``end`` on the current stream, and return it."""
        stream = torch.cuda.current_stream(self.device)
        self.end = DeviceEvent(self.device, stream.record_event(), stream)
        self.end_time = time.monotonic()
        return self.end

    def release_tensors(self) -> None:
        """Stop holding the call's tensors and its Work."""
        self.work = None
        self._tensors = []


@dataclass
class Batch:
    """Coalesced calls. NCCL launches them at the end of their batch, which counts as one call."""

    tensors: list[torch.Tensor] = field(default_factory=list)  # of the calls that have an order
    forwarded: list[OpenCall] = field(default_factory=list)  # to NCCL, if losses are watched
    carried: list[Callable[[], object]] = field(default_factory=list)  # to run after NCCL's launch
    works: list[Any] = field(default_factory=list)  # of the carried calls
    transfers: list[TransferWork] = field(default_factory=list)  # on the exchange
    launched: list[Any] = field(default_factory=list)  # the Works of the general path's collectives
    own_sends: list[torch.Tensor] = field(default_factory=list)  # to this rank, without NCCL
    own_receives: list[torch.Tensor] = field(default_factory=list)
    has_forwarded: bool = False  # any call, also a transfer
    has_nccl_collective: bool = False
    transfers_left: int = 0  # of ``batch_isend_irecv``, if the group itself has begun the batch


class OpenCalls:
    """The unfinished calls of a group of the job's ``ranks``, in which this process is ``rank``."""

    def __init__(self, ranks: tuple[int, ...], rank: int, *, watches_losses: bool = False) -> None:
        self.ranks = ranks
        self.peers = frozenset(ranks) - {ranks[rank]}
        self.batch: Batch | None = None
        self.sum_count = 0
        self._watches_losses = watches_losses
        self._sums: dict[int, tuple[OpenCall, SumWork]] = {}  # by the number of the first sum
        self._sums_lock = threading.RLock()
        self._ordered: dict[int, OpenCall] = {}  # by number, oldest first
        self._forwarded: dict[object, OpenCall] = {}
        self._last_nccl_work: Any = None

    # -- sums on the servers -------------------------------------------------------------------

    def add_sums(
        self, call: OpenCall, sums: list[Sum], timeout: timedelta, limit: float
    ) -> SumWork:
        """Create and keep an all-reduce's Work, and forget the oldest completed ones.

        ``timeout`` applies to its ``wait``, and ``limit``, in seconds, to its future.
        """
        for started in sums:
            if isinstance(started.handle, Handle | HandleGroup):
                started.handle.set_timeout(limit)
        while (oldest := self._get_oldest_sum()) and oldest.is_completed():
            self._forget_sum(oldest.first)
        with self._sums_lock:
            first = self.sum_count + 1
            self.sum_count += len(sums)
            work = SumWork(sums, timeout, partial(self._forget_sum, first))
            work.limit = limit
            work.first = first
            self._sums[first] = call, work
        return work

    def list_sums(self) -> list[tuple[int, Sum, SumWork]]:
        """Return the sums that have not arrived, oldest first, with their numbers and Works."""
        works = [work for _, work in self._sums.copy().values()]
        return [(number, each, work) for work in works for number, each in work.list_open()]

    def wait_for_sums(self, is_chosen: Callable[[OpenCall], bool]) -> None:
        """Wait for some of the all-reduces so far, without re-raising errors of completed ones."""
        for work in [work for call, work in self._sums.copy().values() if is_chosen(call)]:
            try:
                if not work.is_completed():
                    work.wait()
            finally:
                self._forget_sum(work.first)

    def _get_oldest_sum(self) -> SumWork | None:
        with self._sums_lock:
            return next(iter(self._sums.values()), (None, None))[1]

    def _forget_sum(self, first: int) -> None:
        with self._sums_lock:
            self._sums.pop(first, None)

    # -- collectives on GPUs -------------------------------------------------------------------

    def add_ordered(self, call: OpenCall) -> None:
        """Keep a call for which later ones may have to wait."""
        self._ordered[call.number] = call

    def list_ordered(self) -> list[OpenCall]:
        """Return those calls, oldest first, without asking the device which have ended."""
        return list(self._ordered.values())

    def forget_ordered(self, call: OpenCall) -> None:
        """Let no later call wait for this one."""
        self._ordered.pop(call.number, None)
        if call.method:  # it stays among the forwarded calls for as long as its Work lives
            call.release_tensors()

    def set_last_nccl(self, work: Any) -> None:
        """Keep the Work of a collective for ``wait_for_nccl``, in place of the previous one.

        The call's event would not do, since it also follows the other kernels of its stream.
        """
        if self.batch is not None:
            self.batch.has_nccl_collective = True
        elif work is not None:
            self._last_nccl_work = work

    def wait_for_nccl(self) -> None:
        """Make the current stream wait for NCCL's collectives, as NCCL's own stream would."""
        work = self._last_nccl_work
        self.forget_last_nccl()
        if work is not None:
            work.wait()

    def forget_last_nccl(self) -> None:
        """Release the Work that ``set_last_nccl`` has kept."""
        self._last_nccl_work = None

    # -- calls of Gloo and NCCL ----------------------------------------------------------------

    def forward(self, call: OpenCall, group: Any, method: str, /, *args: Any, **kwargs: Any) -> Any:
        """Start a call with a method of a plain process group, and return its Work."""
        start = getattr(group, method)
        if self.batch is not None:
            self.batch.has_forwarded = True
        if not self._watches_losses:
            return start(*args, **kwargs)
        call.method = call.method or method
        call.thread = threading.get_ident()  # GlooLinks may have passed it to another thread
        if method in _PEER_ARGUMENTS:
            peer = args[1] if len(args) > 1 else kwargs.get(_PEER_ARGUMENTS[method], -1)
            call.peers = frozenset(self.ranks[peer : peer + 1])  # torch reports an invalid one
        if call.device is not None and not call.uses_gloo:
            if self.batch is not None:
                self.batch.forwarded.append(call)
            if self.batch is not None or is_capturing(call.device):
                return start(*args, **kwargs)
        key = object()
        self._forwarded[key] = call
        try:
            work = start(*args, **kwargs)
        except BaseException:
            del self._forwarded[key]
            raise
        if isinstance(work, dist.Work):
            call.weak_work = weakref.ref(work)
            # This object may hold the Work, which a strong reference here would then never free.
            finalizer = weakref.finalize(work, _call_weakly, weakref.WeakMethod(self._retire), key)
            finalizer.atexit = False
        else:
            self._retire(key)
        return work

    def list_forwarded(self) -> list[OpenCall]:
        """Return the unfinished calls of Gloo and NCCL. This asks the GPU."""
        return [call for call in self._forwarded.copy().values() if call.is_in_backend()]

    def _retire(self, key: object) -> None:
        """Forget a call that has no Work, unless it is NCCL's last one to its peers on a stream."""
        call = self._forwarded.pop(key)
        with suppress(RuntimeError):  # a forked child cannot use the GPU
            if call.uses_gloo or call.device is None or is_capturing(call.device):
                return
            end = call.end or call.record_event()
            key = call.peers, end.stream.cuda_stream
            # A script may drop an old Work late. That call's event may have completed long ago,
            # and must not replace the event of a later call that is stuck.
            if call.end_time >= self._forwarded.get(key, call).end_time:
                self._forwarded[key] = call

    # -- coalesced calls -----------------------------------------------------------------------

    def begin_batch(self) -> Batch:
        """Return the open batch, or else a new one."""
        if self.batch is None:
            self.batch = Batch()
        return self.batch

    def end_batch(self) -> tuple[OpenCall, Batch]:
        """Close the batch, and return the call that stands for it, and its contents."""
        batch = self.batch or Batch()
        self.batch = None
        if not batch.forwarded:
            return OpenCall("batch of collectives", self.peers, None), batch
        peers = frozenset(peer for each in batch.forwarded for peer in each.peers)
        call = OpenCall("batch of collectives", peers, batch.forwarded[0].device)
        call.method = batch.forwarded[0].method
        return call, batch


def _call_weakly(reference: weakref.WeakMethod[Callable[[object], None]], key: object) -> None:
    if (method := reference()) is not None:
        method(key)


def _overlap(first: list[tuple[int, int]], second: list[tuple[int, int]]) -> bool:
    """Return whether a range of addresses in one list overlaps one in the other."""
    reached = [0, 0]
    spans = [(*span, 0) for span in first] + [(*span, 1) for span in second]
    for start, stop, side in sorted(spans):
        if start < reached[1 - side]:
            return True
        reached[side] = max(reached[side], stop)
    return False
