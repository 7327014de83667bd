"""Runs all-gathers and reduce-scatters in two levels: between counterparts, and among neighbors."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import pairwise
from typing import Final

import torch
from torch import Tensor

from gradsum.errors import GradsumError
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded.calls import Call, Pair
from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.confirmations import Confirmations
from gradsum.worker.data_parallel.sharded.gpu_gathers import GpuGather
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.data_parallel.sharded.neighbors import Neighbors
from gradsum.worker.data_parallel.sharded.scatter_queue import AsyncScatter, Scatter, ScatterQueue
from gradsum.worker.data_parallel.sharded.waits import fail_job_on_error, wait_for_device
from gradsum.worker.data_parallel.sharded.windows import (
    Window,
    WindowLayout,
    copy_rows,
    to_array,
    to_arrays,
)
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.lanes import Lanes, lanes_of
from gradsum.worker.tensors.wire_bytes import reals

_WORDS: Final = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class TwoLevels:
    """Runs the calls of a process group of ``ranks`` on one type of device, one at a time.

    An error fails the job, unless a call's scratch memory was lacking.

    Attributes:
        threads: Those that continue the calls of GPUs in the background.
    """

    def __init__(
        self, job: ShardedJob, machines: MachineRanks, ranks: Sequence[int], name: str
    ) -> None:
        self._job = job
        self.meter = job.meter
        self._channel = Channel(job, machines, name)
        self._rank = ranks.index(machines.rank)
        self._layout = WindowLayout(machines, ranks, job.staging_bytes)
        self._neighbors = Neighbors(job, machines, self._channel)
        self._last_upload: Ready | None = None
        self._gpu: torch.device | None = None  # of the calls so far
        self.scatters = ScatterQueue(job, machines, name)
        self.confirmations = Confirmations(job, machines, self._channel)
        self.threads = self.scatters.thread, self.confirmations.thread

    def run_call(self, call: Call, timeout: float) -> None:
        """Run a call to its end."""
        self._run_pairs(call, timeout)
        if (lanes := lanes_of(call.device)) is None:
            return
        with self._run_part():
            if call.op:
                wait_for_device(self._job, self._channel, lanes)
            else:
                self.confirmations.confirm_now(lanes)

    def start_gather(self, call: Call, timeout: float, lanes: Lanes) -> None:
        """Launch all kernels of a gather on a GPU. ``confirmations`` tells if they succeed."""
        self._run_pairs(call, timeout)
        with self._run_part():
            self.confirmations.confirm_later(lanes)

    def start_scatter(self, call: Call, timeout: float, lanes: Lanes) -> Scatter:
        """Start the reduce-scatter of one flat tensor of real numbers into another, on a GPU."""
        ((shard, full),) = call.pairs
        self._gpu = call.device
        scratch = self._layout.allocate_scratch(call)
        with self._run_part():
            self._channel.begin_call(call.describe_pair(0), timeout)
            scatter = Scatter(self._channel, lanes, shard)
            self._queue_scatter(call, scatter, self._layout.list_windows(full, scratch))
        return scatter

    def start_async_scatters(self, call: Call, timeout: float, lanes: Lanes) -> list[AsyncScatter]:
        """Start a reduce-scatter of any form on a GPU, beside the current stream."""
        started: list[AsyncScatter] = []
        launch = partial(self._run_pairs, call, timeout, started)
        lanes.run_scatter(launch, [*call.inputs, *call.outputs])
        return started

    def finish_scatter(self, scatter: Scatter) -> None:
        """Wait for a scatter's sums, and for their copies unless others order those."""
        self._channel.what = scatter.what
        with self._run_part():
            self._channel.check()  # an interrupted upload must not be repeated
            self.scatters.finish_scatter(scatter)
            if not scatter.is_redirected and not isinstance(scatter, AsyncScatter):
                wait_for_device(self._job, self._channel, scatter.lanes)

    def finish_calls(self) -> None:
        """Block until the background threads have ended their parts of the calls so far."""
        for thread in self.threads:
            thread.wait_for_tasks()
        self.confirmations.require_all()

    def abandon(self, error: GradsumError) -> None:
        """Make the running and later calls raise, without failing the job. Any thread."""
        self._job.peers.abandon_channels(self._channel.name, error)
        self._job.backends.start_abort(self._channel.name)

    def release_abandoned(self) -> None:
        """Free the cache and the staging memory of abandoned calls, once none of them runs."""
        self._job.close_channel(self._channel.name)
        self.scatters.drop_windows()

    def release(self, timeout: float) -> None:
        """Free all that these calls hold, while the job goes on. They must have ended."""
        for thread in self.threads:
            thread.close(timeout)
        self.close()
        self._job.release_staging(self._gpu)

    def close(self) -> None:
        """Free the cached pieces, and the connections within the machine."""
        self._job.close_channel(self._channel.name)
        with suppress(GradsumError, SystemExit):  # the exchange aborts those of a failed job
            self._job.peers.check("", ())
            self._job.backends.close(self._channel.name)

    @contextmanager
    def _run_part(self) -> Iterator[None]:
        # In inference mode every tensor can be written.
        with fail_job_on_error(self._job, self._channel), torch.inference_mode():
            yield

    def _run_pairs(
        self, call: Call, timeout: float, started: list[AsyncScatter] | None = None
    ) -> None:
        """Run each pair. With ``started``, add the scatters to it instead of waiting for them."""
        scratch = self._layout.allocate_scratch(call)
        on_gpu = self._prepare_gpu_gather(call)
        if call.device.type != "cpu":
            self._gpu = call.device
        with self._run_part():
            for index, pair in enumerate(call.pairs):
                self._channel.begin_call(call.describe_pair(index), timeout)
                if not pair.shard.numel():
                    continue
                if call.op:
                    self._scatter(call, pair, scratch, started)
                else:
                    self._gather(pair, scratch, on_gpu)
        if self._rank == 0:
            self._job.report_shortage()

    def _prepare_gpu_gather(self, call: Call) -> GpuGather | None:
        lanes = lanes_of(call.device)
        if call.op or lanes is None:
            return None
        if self._last_upload is not None and not self._last_upload.done():
            # Torch would pin further memory, since that of the last gather is still in use.
            with self._run_part():
                wait_for_device(self._job, self._channel, lanes, self._last_upload)
        row_bytes = self._layout.measure_row(call)
        return GpuGather(self._job, self._channel, lanes, row_bytes, call.shard_bytes)

    def _gather(self, pair: Pair, scratch: Tensor | None, on_gpu: GpuGather | None) -> None:
        outputs = list(map(make_dense, pair.full))
        if on_gpu is not None and _overlap_each_other(outputs):
            outputs = list(map(torch.empty_like, outputs))  # the neighbors get their contents
        shard, *full = _view_words([self._separate_shard(pair.shard, outputs), *outputs])
        windows = self._layout.list_windows(full, scratch)
        with self._job.priority.track_gather():
            self._job.begin_gather(self._channel.counterparts)
            # A neighbor that has called a scatter instead would wait for this rank, while this rank
            # waits for its counterparts. Meeting first turns that into an error.
            self._channel.meet_neighbors()
            if on_gpu is None:
                self._gather_on_cpu(shard, pair.shard.dtype, windows)
            else:
                tensor, start = self._locate_shard(full, len(shard))
                copy_rows(tensor[start : start + len(shard)], shard)
                on_gpu.launch_windows(shard, pair.shard.dtype, windows, self._neighbors)
                self._last_upload = on_gpu.uploads[-1]
        copy_rows(pair.full, outputs)

    def _gather_on_cpu(self, shard: Tensor, dtype: torch.dtype, windows: list[Window]) -> None:
        for window in windows:
            column = window.local_column
            part = shard[window.span]
            source = None
            if column[self._channel.index].data_ptr() != part.data_ptr():
                source = to_array(part)  # the exchange copies it while it compares it
            offset = window.span.start * shard.itemsize
            self._channel.gather(to_arrays(column), dtype, shard.nbytes, offset, source)
            self._neighbors.gather_window(window)

    def _scatter(
        self, call: Call, pair: Pair, scratch: Tensor | None, started: list[AsyncScatter] | None
    ) -> None:
        inputs = list(map(make_dense, pair.full))
        output = self._separate_shard(pair.shard, inputs)
        shard = reals(output)
        windows = self._layout.list_windows(list(map(reals, inputs)), scratch)
        lanes = lanes_of(shard.device)
        if lanes is not None and started is not None:
            started.append(AsyncScatter(self._channel, lanes, output, pair.shard))
            self._queue_scatter(call, started[-1], windows)
            return
        if lanes is not None:
            scatter = Scatter(self._channel, lanes, shard)
            self._queue_scatter(call, scatter, windows)
            self.scatters.finish_scatter(scatter)
        else:
            factor = float(call.factor)
            for window in windows:
                scale = self._neighbors.reduce_window(window, call.op, factor)
                rows = to_arrays(window.local_column)
                self._channel.reduce(rows, to_array(shard[window.span]), shard.dtype, *scale)
        copy_rows(pair.shard, output)

    def _queue_scatter(self, call: Call, scatter: Scatter, windows: list[Window]) -> None:
        self._channel.compare_announcements(newest=self.scatters.count_windows())
        self._channel.announce_call()
        factor = float(call.factor)
        for window in windows:
            scale = self._neighbors.reduce_window(window, call.op, factor)
            self.scatters.submit_window(scatter, window.local_column, *scale)

    def _locate_shard(self, full: list[Tensor], length: int) -> tuple[Tensor, int]:
        """Return the tensor that holds this rank's part of all shards, and that part's offset."""
        if len(full) == 1:
            return full[0], self._rank * length
        return full[self._rank], 0

    def _separate_shard(self, shard: Tensor, full: list[Tensor]) -> Tensor:
        """Return a dense shard that is this rank's part of ``full``, or lies outside of it."""
        dense = make_dense(shard)
        tensor, offset = self._locate_shard(full, dense.nbytes)
        is_in_place = dense.data_ptr() == tensor.data_ptr() + offset
        if not is_in_place and any(_overlap(dense, other) for other in full):
            return dense.clone()
        return dense


def make_dense(tensor: Tensor) -> Tensor:
    return tensor.resolve_conj().resolve_neg().contiguous()


def _view_words(dense: list[Tensor]) -> list[Tensor]:
    """View tensors as flat ones of the widest integers that fit, which a GPU copies fastest."""
    width = torch.int64.itemsize
    for tensor in dense:
        offset = int(tensor.storage_offset()) * tensor.itemsize
        width = math.gcd(width, tensor.nbytes, offset, tensor.data_ptr())
    return [reals(tensor).view(_WORDS[width]) for tensor in dense]


def _overlap_each_other(tensors: list[Tensor]) -> bool:
    return any(_overlap(*pair) for pair in pairwise(sorted(tensors, key=Tensor.data_ptr)))


def _overlap(one: Tensor, other: Tensor) -> bool:
    distance = other.data_ptr() - one.data_ptr()
    return -other.nbytes < distance < one.nbytes
