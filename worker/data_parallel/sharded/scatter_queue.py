"""Exchanges the windows of a group's reduce-scatters on GPUs, on a thread of their own.

That thread touches only pinned memory. The program's threads launch all copies, and receive the
sums in the order of their windows. A scatter that blocks takes the same path, so ranks need not
agree on which ones do.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor

from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.channel_thread import ChannelThread
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.data_parallel.sharded.waits import wait_for_device
from gradsum.worker.data_parallel.sharded.windows import Rows, copy_rows, to_arrays, view_rows
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.host_buffers import Pinned, align_size
from gradsum.worker.tensors.lanes import SCATTER_THREAD, Lanes
from gradsum.worker.tensors.wire_bytes import reals


class Scatter:
    """The call that ``channel`` has begun, and the flat tensor for its sums.

    Attributes:
        received: The elements whose sums have been sent to the device, out of ``count``.
        exchanged: The future of the newest window's exchange.
    """

    exchanged: Future[None]

    def __init__(self, channel: Channel, lanes: Lanes, output: Tensor) -> None:
        self.description, self.what = channel.description, channel.what
        self.timeout, self.lanes = channel.timeout, lanes
        self.count, self.received = output.numel(), 0
        self._target: Tensor | Callable[[int, Tensor], None] = output

    @property
    def is_redirected(self) -> bool:
        return not isinstance(self._target, Tensor)

    def redirect_sums(self, receive: Callable[[int, Tensor], None]) -> int:
        """Pass the remaining sums and their offsets to ``receive``. Return the first offset."""
        self._target = receive
        return self.received

    def select_stream(self) -> AbstractContextManager[Any]:
        """Return a context in which the current stream is the one for the uploads."""
        return nullcontext()

    def upload_sums(self, sums: Tensor) -> None:
        """Copy the next window's sums to the device, on the current stream."""
        start = self.received
        if isinstance(self._target, Tensor):
            copy_rows(self._target[start : start + len(sums)], sums)
        else:
            self._target(start, sums.to(self.lanes.device, non_blocking=True))
        self.received += len(sums)


class AsyncScatter(Scatter):
    """A scatter whose sums any later call may upload, whatever its own stream is.

    ``dense`` is the script's ``shard``, or a contiguous tensor from which that gets its values.

    Attributes:
        is_wanted: If set, tells before each window whether to write it.
    """

    def __init__(self, channel: Channel, lanes: Lanes, dense: Tensor, shard: Tensor) -> None:
        super().__init__(channel, lanes, reals(dense))
        self.is_wanted: Callable[[], bool] | None = None
        self._dense = dense
        self._shard = shard

    def select_stream(self) -> AbstractContextManager[Any]:
        return self.lanes.upload_stream()

    def upload_sums(self, sums: Tensor) -> None:
        if self.is_wanted is not None and not self.is_wanted():
            self.received += len(sums)
            return
        super().upload_sums(sums)
        if self.received == self.count:
            copy_rows(self._shard, self._dense)
        self.lanes.record_use(self._shard, self._dense)


class _Staged(NamedTuple):
    """A window in pinned memory. ``sums`` is valid once it has been ``exchanged``."""

    scatter: Scatter
    segment: Pinned
    sums: Tensor
    exchanged: Future[None]


class ScatterQueue:
    """The windows whose sums have not returned to the device. One thread uses it at a time."""

    def __init__(self, job: ShardedJob, machines: MachineRanks, name: str) -> None:
        self._job, self._pool = job, job.segments
        self._channel = Channel(job, machines, f"{name} scatters", self._give_way)
        self._staged: deque[_Staged] = deque()
        self._used = 0  # bytes of the newest segment
        self.thread = ChannelThread(job, self._channel, SCATTER_THREAD)

    def count_windows(self) -> int:
        """Return the number of windows in the queue."""
        return len(self._staged)

    def submit_window(self, scatter: Scatter, column: Rows, factor: float, divisor: float) -> None:
        """Copy a window's rows to the host, and queue their sum. Block while there is no room."""
        lanes, row = scatter.lanes, column[0]
        while self._staged and self._staged[0].exchanged.done():
            self._receive_window()
        segment, memory = self._find_room(lanes, len(column) * align_size(row.nbytes))
        if segment.last_read is not None:
            lanes.wait_event(segment.last_read)
        rows = view_rows(memory.view(row.dtype), len(column), len(row))
        copy_rows(rows, column)
        exchange = partial(self._exchange, scatter, rows, lanes.record_event(), factor, divisor)
        exchanged = self.thread.submit_task(exchange)
        scatter.exchanged = exchanged
        self._staged.append(_Staged(scatter, segment, rows[self._channel.index], exchanged))

    def finish_scatter(self, scatter: Scatter) -> None:
        """Wait for the sums of a scatter and of the earlier ones, and send them to the device."""
        while scatter.received < scatter.count:
            self._receive_window()

    def drop_windows(self) -> None:
        """Forget the windows whose sums will never arrive."""
        self._pool.write_off(len({id(each.segment) for each in self._staged}))
        self._staged.clear()

    def _find_room(self, lanes: Lanes, nbytes: int) -> tuple[Pinned, Tensor]:
        """Return a segment, and its memory from the start of ``nbytes`` that are free."""
        segment = None
        if self._staged and self._used + nbytes <= self._pool.segment_bytes:
            segment = self._staged[-1].segment
        while segment is None:
            self._used = 0
            with self._pool.lock:
                segment = self._pool.take_segment(lanes, is_first=not self._staged)
            if segment is None:
                self._receive_window()
        self._used += nbytes
        return segment, segment.host[self._used - nbytes :]

    def _receive_window(self) -> None:
        scatter, segment, sums, exchanged = self._staged[0]
        exchanged.result()
        with scatter.select_stream():
            if segment.last_read is not None:  # which may have been on another stream
                scatter.lanes.wait_event(segment.last_read)
            scatter.upload_sums(sums)
            segment.last_read = scatter.lanes.record_event()
        self._staged.popleft()
        if not self._staged or self._staged[0].segment is not segment:
            with self._pool.lock:
                self._pool.return_segment(segment)

    def _exchange(
        self, scatter: Scatter, rows: Tensor, copied: Ready, factor: float, divisor: float
    ) -> None:
        channel = self._channel
        channel.begin_call(scatter.description, scatter.timeout, scatter.what)
        is_early = not copied.done()
        wait_for_device(self._job, channel, scatter.lanes, copied)
        if is_early:  # a gather that waits for the same kernels is about to be sent
            self._job.priority.reserve_link()
        channel.meet_neighbors()  # if one has died, NCCL may have aborted its sum
        arrays = to_arrays(rows)
        channel.reduce(arrays, arrays[channel.index], rows.dtype, factor, divisor)

    def _give_way(self) -> None:
        with self._job.meter.measure("yield"):
            self._job.priority.wait_for_link()
