"""A bounded pool of pinned memory for sums that all ranks start in one order.

Such sums form a *series*, and are cut into chunks that fit a *segment* of the pool. A chunk gets
its place when it is submitted, so no thread ever waits for memory:

- If the pool is full, the chunk takes over the oldest segment of its own series. Its copy to the
  host is started by the completion thread, once the sums in that segment have arrived.
- A chunk therefore waits only for older chunks of its series, which wait for nothing newer on any
  rank. A series always gets one segment, since ranks may interleave two series differently.
- All segments have one size, and idle ones serve any series.
"""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Final

import torch

from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.host_buffers import (
    DeviceDestination,
    Pinned,
    Staging,
    align_size,
    view_like,
)
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.staging import PushSource, attach_push
from gradsum.worker.tensors.wire_bytes import wire_bytes

MAX_SEGMENT: Final = 16 << 20
MIN_SEGMENTS: Final = 8
PINNED_SHARE: Final = 1 / 3
"""The rest of the bound is for the pushes' copies in shared memory, whose sizes are rounded up."""


class SegmentPool:
    """The segments of one worker, within ``limit`` bytes of pinned and shared memory."""

    def __init__(self, limit: int, share: float = PINNED_SHARE, segment_bytes: int = 0) -> None:
        self.pinned_bytes = pinned = int(limit * share)
        usual = min(1 << (pinned // MIN_SEGMENTS).bit_length() - 1, MAX_SEGMENT)
        self.segment_bytes = segment_bytes or usual
        self.lock = threading.Lock()
        """Guards this pool and its rings."""
        self._unallocated = pinned // self.segment_bytes  # in segments
        self._idle: defaultdict[Lanes, list[Pinned]] = defaultdict(list)

    def take_segment(self, lanes: Lanes, *, is_first: bool) -> Pinned | None:
        """Return an unused segment, or None if the pool is full and the series has one."""
        if self._idle[lanes]:
            return self._idle[lanes].pop()
        if self._unallocated <= 0 and not is_first:
            return None
        self._unallocated -= 1
        return Pinned(lanes, self.segment_bytes)

    def return_segment(self, segment: Pinned) -> None:
        """Take back a segment whose sums have all started their copies to the device."""
        self._idle[segment.lanes].append(segment)

    def write_off(self, count: int) -> None:
        """Allow new segments in place of some that will never be returned."""
        with self.lock:
            self._unallocated += count

    def drop_idle(self) -> None:
        """Drop the unused segments. Torch keeps their memory until its copies have ended."""
        with self.lock:
            self._unallocated += sum(map(len, self._idle.values()))
            self._idle.clear()


class _Filling(Staging):
    """The chunks that share a segment at one time."""

    def __init__(self, segment: Pinned, end: Callable[[_Filling], None]) -> None:
        super().__init__()
        self.segment = segment
        self.used = 0  # bytes
        self.pending = 0  # chunks whose sums have not arrived
        self.successor: _Filling | None = None
        self.is_blocked = False  # the previous filling still has the segment
        self.last_read = segment.last_read  # by the previous filling
        self._end = end

    def release(self, pinned: Pinned) -> None:
        self._end(self)


class _Copy:
    """The copy of a chunk to the host. The I/O thread polls those of one ``stream`` in order."""

    def __init__(
        self, stream: object, lanes: Lanes, chunk: torch.Tensor, host: torch.Tensor, start: Ready
    ) -> None:
        self.stream = stream
        self._lanes, self._chunk, self._host, self._start = lanes, chunk, host, start
        self._end: Ready | None = None

    def launch(self, last_read: Ready | None) -> None:
        """Start the copy, behind the last one that has read this memory."""
        lanes, chunk = self._lanes, self._chunk
        after = [self._start] if last_read is None else [self._start, last_read]
        self._end = lanes.run_staged(lambda: lanes.copy(self._host, chunk), [chunk], after)

    def done(self) -> bool:
        return self._end is not None and self._end.done()

    def wait(self) -> None:
        raise RuntimeError("a copy that may wait for a sum can only be polled")


class StagingRing:
    """Stages the chunks of one series on one device."""

    def __init__(self, pool: SegmentPool, lanes: Lanes) -> None:
        self._pool = pool
        self._lanes = lanes
        self._newest: deque[_Filling] = deque()  # the last filling of each segment, oldest first
        self._waiting: deque[tuple[_Filling, _Copy]] = deque()

    def stage_chunk(
        self, chunk: torch.Tensor, wire: str, average: bool, start: Ready
    ) -> tuple[TensorSink, PushSource]:
        """Prepare a flat chunk, which is valid after ``start``, for a sum in place."""
        lanes, nbytes = self._lanes, align_size(chunk.nbytes)
        with self._pool.lock:
            filling = self._find_room(nbytes)
            offset = filling.used
            filling.used += nbytes
            filling.pending += 1
            host = view_like(filling.segment.host[offset:], chunk)
            copy = _Copy(self, lanes, chunk, host, start)
            self._waiting.append((filling, copy))
            self._launch_copies()
        place = filling.segment, offset
        destination = DeviceDestination(lanes, chunk, chunk, filling, [start], place)
        sink = TensorSink(destination, wire, average)
        return attach_push(sink, PushSource(wire_bytes(host), copy))

    def abandon(self) -> None:
        """Give up the segments of sums that will never arrive."""
        with self._pool.lock:
            count = len(self._newest)
            self._newest.clear()
            self._waiting.clear()
        self._pool.write_off(count)

    def _find_room(self, nbytes: int) -> _Filling:
        pool, newest = self._pool, self._newest
        if newest and newest[-1].used + nbytes <= pool.segment_bytes:
            return newest[-1]
        if (segment := pool.take_segment(self._lanes, is_first=not newest)) is not None:
            filling = _Filling(segment, self._end_chunk)
        else:
            oldest = newest.popleft()
            filling = oldest.successor = _Filling(oldest.segment, self._end_chunk)
            filling.is_blocked = True
        newest.append(filling)
        return filling

    def _end_chunk(self, filling: _Filling) -> None:
        """Hand a segment on once the last of its sums is on its way to the device."""
        with self._pool.lock:
            filling.pending -= 1
            if filling.pending:
                return
            successor, filling.successor = filling.successor, None
            if successor is None and filling not in self._newest:  # it has been abandoned
                return
            if successor is None:
                self._newest.remove(filling)
                self._pool.return_segment(filling.segment)
                return
            successor.is_blocked, successor.last_read = False, filling.segment.last_read
            self._launch_copies()

    def _launch_copies(self) -> None:
        """Launch copies in order. One of a later chunk could make the stream wait for the GPU."""
        while self._waiting and not self._waiting[0][0].is_blocked:
            filling, copy = self._waiting.popleft()
            copy.launch(filling.last_read)
