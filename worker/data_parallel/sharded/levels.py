"""Runs all-gathers and reduce-scatters in two levels: between counterparts, and within a machine.

On a GPU the calling thread launches everything on its current stream, so NCCL keeps the program's
order. The ranks of a machine confirm each result, so an aborted kernel is never taken for one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import Tensor

from gradsum.errors import GradsumError
from gradsum.worker.compat.c10d import get_all_gather, get_reduce_scatter
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded.calls import Call, Pair
from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.data_parallel.sharded.scatter_queue import Scatter, ScatterQueue
from gradsum.worker.data_parallel.sharded.waits import fail_job_on_error, wait_for_device
from gradsum.worker.data_parallel.sharded.windows import (
    Scratch,
    Window,
    WindowLayout,
    copy_all,
    to_arrays,
)
from gradsum.worker.protocol.rounds import Ready
from gradsum.worker.tensors.lanes import Lanes, lanes_of
from gradsum.worker.tensors.wire_bytes import reals


class TwoLevels:
    """Runs the calls of a process group of ``ranks`` on one type of device, one at a time.

    An error fails the job, unless a call's scratch memory was lacking.
    """

    def __init__(
        self, job: ShardedJob, machines: MachineRanks, ranks: Sequence[int], name: str
    ) -> None:
        self._job, self._here, self.meter = job, machines.here, job.meter
        self._channel = Channel(job, machines, name)
        self._rank, self._size = ranks.index(machines.rank), len(ranks)
        self._position = self._here.index(machines.rank)
        self._layout = WindowLayout(machines, ranks, job.staging_bytes)
        self.scatters = ScatterQueue(job, machines, name)

    def run_call(self, call: Call, timeout: float) -> None:
        """Run a call to its end."""
        scratch = self._layout.allocate_scratch(call)
        with self._run_part():
            for index, pair in enumerate(call.pairs):
                self._channel.begin_call(call.describe_pair(index), timeout)
                if pair.shard.numel():
                    self._run_pair(call, pair, scratch)
            if (lanes := lanes_of(call.device)) is not None:
                wait_for_device(self._job, self._channel, lanes)
        if self._rank == 0:
            self._job.report_shortage()

    def start_scatter(self, call: Call, timeout: float, lanes: Lanes) -> Scatter:
        """Start the reduce-scatter of one flat tensor of real numbers into another, on a GPU."""
        ((shard, (full,)),) = call.pairs
        scratch = self._layout.allocate_scratch(call)
        with self._run_part():
            self._channel.begin_call(call.describe_pair(0), timeout)
            return self._queue_scatter(call, shard, list(full.chunk(self._size)), scratch, lanes)

    def finish_scatter(self, scatter: Scatter) -> None:
        """Wait for the sums of ``start_scatter``, and for their copies unless it is redirected."""
        self._channel.what = scatter.what
        with self._run_part():
            self._job.peers.check(scatter.what, ())  # an interrupted upload must not be repeated
            self.scatters.finish_scatter(scatter)
            if not scatter.is_redirected:
                wait_for_device(self._job, self._channel, scatter.lanes)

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

    def _run_pair(self, call: Call, pair: Pair, scratch: Scratch) -> None:
        dense = [_make_dense(tensor) for tensor in (pair.shard, *pair.full)]
        flatten = reals if call.op else _view_bytes
        shard, *shards = map(flatten, dense)
        if len(shards) == 1:
            shards = list(shards[0].view(self._size, -1).unbind())
        is_in_place = shard.data_ptr() == shards[self._rank].data_ptr()
        if not is_in_place and any(_overlap(shard, other) for other in dense[1:]):
            dense[0] = dense[0].clone()
            shard = flatten(dense[0])
        if not call.op:
            with self._job.priority.track_gather():
                self._gather(pair.shard.dtype, shard, shards, scratch)
            copy_all(pair.full, dense[1:])
            return
        if (lanes := lanes_of(shard.device)) is not None:
            self.scatters.finish_scatter(self._queue_scatter(call, shard, shards, scratch, lanes))
        else:
            for window, factor, divisor in self._reduce_locally(call, shards, scratch):
                out, *rows = to_arrays([shard[window.span], *window.column])
                self._channel.reduce(rows, out, shard.dtype, factor, divisor)
        copy_all([pair.shard], dense[:1])

    def _gather(
        self, dtype: torch.dtype, shard: Tensor, outputs: list[Tensor], scratch: Scratch
    ) -> None:
        channel, own, lanes = self._channel, self._channel.index, lanes_of(shard.device)
        self._job.begin_gather(channel.counterparts)
        channel.meet_neighbors()  # which would otherwise wait for this rank in a scatter
        windows = self._layout.list_windows(outputs, scratch)
        downloads: list[Ready] = []
        for index, (span, padded, rows, column, host) in enumerate(windows):
            source = None
            if lanes is not None:  # the next window is copied during the exchange of this one
                for window in windows[len(downloads) : index + 2]:
                    copy_all([window.host[own]], [shard[window.span]])
                    downloads.append(lanes.record_event())
                wait_for_device(self._job, channel, lanes, downloads[index])
                channel.compare_announcements()
                copy_all([column[own]], [shard[span]])
            elif column[own].data_ptr() != shard[span].data_ptr():
                (source,) = to_arrays([shard[span]])  # the exchange copies it while it compares it
            channel.gather(to_arrays(host), dtype, shard.nbytes, span.start, source)
            copy_all(column[:own] + column[own + 1 :], host[:own] + host[own + 1 :])
            if padded is not None:
                channel.meet_neighbors()
                self._run_locally(_start_gather, padded)
                copy_all([output[span] for output in outputs], rows)
        if lanes is not None:
            wait_for_device(self._job, channel, lanes)
            channel.meet_neighbors()  # if one has died, NCCL may have aborted its kernel

    def _queue_scatter(
        self, call: Call, shard: Tensor, inputs: list[Tensor], scratch: Scratch, lanes: Lanes
    ) -> Scatter:
        self._channel.compare_announcements(newest=self.scatters.count_windows())
        self._channel.announce_call()
        scatter = Scatter(self._channel, lanes, shard)
        for window, factor, divisor in self._reduce_locally(call, inputs, scratch):
            self.scatters.submit_window(scatter, window.column, factor, divisor)
        return scatter

    def _reduce_locally(
        self, call: Call, inputs: list[Tensor], scratch: Scratch
    ) -> Iterator[tuple[Window, float, float]]:
        """Sum each window within the machine. Yield it with its remaining factor and divisor."""
        dtype, factor = inputs[0].dtype, float(call.factor)
        for window in self._layout.list_windows(inputs, scratch):
            copy_all(window.rows, [each[window.span] for each in inputs])
            first = self._channel.meet_neighbors(factor)
            before, after, divisor = self._split_scale(call.op, dtype, factor, first)
            if window.padded is not None:
                window.padded[:, len(window.rows[0]) :].zero_()  # for TORCH_NCCL_NAN_CHECK
                if before != 1:
                    window.padded.mul_(before)
                self._run_locally(_start_reduction, window.padded)
            yield window, after, divisor

    def _split_scale(
        self, op: str, dtype: torch.dtype, factor: float, first: float
    ) -> tuple[float, float, float]:
        """Return the factors before and after a machine's sum, and the divisor of the total.

        The first keeps that sum from overflowing. It is a power of two, which fills no low bits,
        unless this rank's ``factor`` differs from that of the machine's ``first`` rank.
        """
        if op == "AVG":
            power = 1 << (len(self._here) - 1).bit_length() if dtype.is_floating_point else 1
            return 1 / power, 1.0, self._size / power
        if len(self._here) == 1:
            return 1.0, factor, 1
        after = 2 * math.frexp(first)[0] or 1.0
        return factor / after, after, 1

    def _run_locally(self, start: Callable[[Any, Tensor, Tensor], Any], padded: Tensor) -> None:
        """Run a collective in place among this machine's ranks, which have just met."""
        whole, own = padded.view(-1), padded.view(len(self._here), -1)[self._position]
        self._job.backends.run(
            self._here,
            () if padded.is_cpu else tuple(map(str, self._here)),
            padded.device,
            self._channel.what,
            lambda backend: start(backend, whole, own),
            self._channel.name,
        )


def _start_gather(backend: Any, whole: Tensor, own: Tensor) -> Any:
    return get_all_gather(backend)(whole, own)


def _start_reduction(backend: Any, whole: Tensor, own: Tensor) -> Any:
    if whole.is_cpu:  # Gloo's reduce-scatter is only an all-reduce plus copies
        return backend.allreduce([whole])
    return get_reduce_scatter(backend)(own, whole)


def _make_dense(tensor: Tensor) -> Tensor:
    return tensor.resolve_conj().resolve_neg().contiguous()


def _view_bytes(dense: Tensor) -> Tensor:
    return reals(dense).view(torch.uint8)


def _overlap(one: Tensor, other: Tensor) -> bool:
    distance = other.data_ptr() - one.data_ptr()
    return -other.nbytes < distance < one.nbytes
