"""A collective on a GPU that later ones may have to wait for, whichever engine runs it."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch

from gradsum.worker.calls.aliasing import find_span
from gradsum.worker.compat.c10d import unwrap_result
from gradsum.worker.data_parallel.backend.work import NO_TIMEOUT, CarriedWork, HandledWork, SumWork
from gradsum.worker.tensors.lanes import DeviceEvent
from gradsum.worker.tensors.wire_bytes import dtype_name


class PendingCall:
    """The memory of a call, and its Work or, once some stream has waited for that, an event.

    Attributes:
        is_nccl: Whether NCCL runs it, and so orders it against its other calls.
        has_instant_future: Whether its future is complete as soon as it has been started.
        holds_up_others: Whether a later call would have completed without it.
    """

    def __init__(
        self, number: int, name: str, tensors: list[torch.Tensor], *, is_nccl: bool
    ) -> None:
        first = tensors[0]
        self.number = number
        self.since = time.monotonic()
        self.device = first.device
        self.description = f"{name.strip('_')} of {first.numel()} x {dtype_name(first.dtype)}"
        self.is_nccl = self.has_instant_future = is_nccl
        self.holds_up_others = False
        self.work: Any = None
        self._end: DeviceEvent | None = None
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
        is_carried = isinstance(work, CarriedWork | HandledWork)  # it has ended
        self.work, self.is_nccl = work, is_nccl and not is_carried
        self.has_instant_future = is_nccl or is_carried
        if work is None or is_carried:
            self.record_end()

    def select_overlapping(self, calls: list[PendingCall]) -> list[PendingCall]:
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
        return not work.get_future().done()

    def find_error(self) -> Exception | None:
        """Return the error of a call that has failed. NCCL's watchdog reports those of NCCL."""
        work = self.work
        if work is None or self.is_nccl or self.would_block():
            return None
        if isinstance(work, SumWork):
            return work.exception()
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
        return bool(work.is_completed()) if self._end is None else self._end.done()

    def wait(self, timeout: timedelta = NO_TIMEOUT) -> None:
        """Make the current stream wait for the call."""
        work, tensors = self.work, self._tensors
        if self._end is None:
            work.wait(timeout)
            self.record_end()
            if self.is_nccl:  # it has released them, but their own stream may not have waited
                self._tensors = tensors
        elif not self._end.done():
            stream = torch.cuda.current_stream(self.device)
            if self._end.stream is None or self._end.stream != stream:
                stream.wait_event(self._end.event)

    def record_end(self) -> None:
        """Note that the current stream has waited for the call, and release its tensors."""
        work = self.work
        if isinstance(work, SumWork):
            self._end = work.get_last_copy()
        elif self._end is None:  # NCCL's own event cannot be kept without its tensors
            stream = torch.cuda.current_stream(self.device)
            self._end = DeviceEvent(self.device, stream.record_event(), stream)
        self.work, self._tensors = None, []


def _overlap(first: list[tuple[int, int]], second: list[tuple[int, int]]) -> bool:
    """Return whether a range of addresses in one list overlaps one in the other."""
    reached = [0, 0]
    spans = [(*span, 0) for span in first] + [(*span, 1) for span in second]
    for start, stop, side in sorted(spans):
        if start < reached[1 - side]:
            return True
        reached[side] = max(reached[side], stop)
    return False
