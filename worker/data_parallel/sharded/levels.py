"""Runs all-gathers and reduce-scatters in two levels: between counterparts, and within a machine.

A call proceeds in windows, so that its scratch memory is bounded. A window's scratch tensor is
indexed by position, machine and element. The exchange fills or reduces the rows of this rank's
position, and NCCL or Gloo gathers or reduces over the positions.

On a GPU the calling thread launches everything on its current stream, and blocks until the result
is complete. NCCL therefore keeps the program's order, and an aborted kernel is never taken for a
result.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from gradsum.errors import GradsumError, PeerLost, StallTimeout
from gradsum.worker.compat.c10d import get_all_gather, get_reduce_scatter
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded.cache import Bytes
from gradsum.worker.data_parallel.sharded.calls import Call, Pair
from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.tensors import accelerators
from gradsum.worker.tensors.host_buffers import ALIGNMENT, align_size
from gradsum.worker.tensors.wire_bytes import borrow_memory, reals

SCRATCH_SHARE: Final = 8
"""A window takes at most this part of ``staging_bytes``, on the device and in pinned memory."""

_LONGEST_PAUSE: Final = 0.001  # seconds between two queries of the device


class _Scratch(NamedTuple):
    """The flat bytes for the windows of one call. ``pinned`` is None on CPUs."""

    memory: Tensor
    pinned: Tensor | None


class _Window(NamedTuple):
    """Views of the scratch memory for the elements ``span`` of all shards.

    Attributes:
        padded: All of it, with one flat row for each position.
        padding: The unused ends that align the rows.
        rows: The part of each rank, in the order of the process group.
        column: Those of this rank and its counterparts.
        host: The same in host memory.
    """

    span: slice
    padded: Tensor
    padding: Tensor
    rows: list[Tensor]
    column: list[Tensor]
    host: list[Tensor]


class TwoLevels:
    """Runs the calls of a process group of ``ranks`` on one type of device, one at a time."""

    def __init__(
        self, job: ShardedJob, machines: MachineRanks, ranks: Sequence[int], name: str
    ) -> None:
        self._job, self._here, self.meter = job, machines.here, job.meter
        self._channel = Channel(job, machines, name)
        self._rank, self._size = ranks.index(machines.rank), len(ranks)
        self._position = self._here.index(machines.rank)
        self._column = [ranks.index(rank) for rank in self._channel.column]
        by_position = [rank for column in zip(*machines.rows, strict=True) for rank in column]
        self._order = [by_position.index(rank) for rank in ranks]
        most = max(job.staging_bytes // SCRATCH_SHARE // self._size, ALIGNMENT)
        self._window_bytes = 1 << most.bit_length() - 1  # of each shard

    def run_call(self, call: Call, timeout: float) -> None:
        """Run a call to its end. An error fails the job, unless memory for it was lacking."""
        scratch, channel = self._allocate(call), self._channel
        try:
            with torch.inference_mode():  # in this mode every tensor can be written
                for index, pair in enumerate(call.pairs):
                    channel.begin_call(call.describe_pair(index), timeout)
                    if pair.shard.numel():
                        self._run_pair(call, pair, scratch)
                self._wait_for_device(call.device)
        except GradsumError as error:
            if channel.what not in error.message:
                error.message = f"{channel.what} has failed: {error.message}"
            raise
        except BaseException as error:  # later calls would read the messages of this one
            rank = f"rank {self._job.peers.rank}"
            text = f"{rank} was interrupted in {channel.what}: {error!r:.2000}"
            hint = "see that rank's output, and restart the job from its last checkpoint"
            self._job.peers.announce_failure(PeerLost(text, peer=rank, hint=hint))
            raise
        if self._rank == 0:
            self._job.report_shortage()

    def close(self) -> None:
        """Free the cached pieces, and the connections within the machine."""
        self._job.close_channel(self._channel.name)
        with suppress(GradsumError, SystemExit):  # the exchange aborts those of a failed job
            self._job.peers.check("", ())
            self._job.backends.close(self._channel.name)

    def _allocate(self, call: Call) -> _Scratch | None:
        """Return the scratch memory of a call, or None if the exchange can use its tensors."""
        is_cpu = call.device.type == "cpu"
        if is_cpu and len(self._here) == 1:
            return None
        row = align_size(min(max(pair.shard.nbytes for pair in call.pairs), self._window_bytes))
        memory = torch.empty(self._size * row, dtype=torch.uint8, device=call.device)
        if is_cpu:
            return _Scratch(memory, None)
        nbytes = len(self._column) * row
        return _Scratch(
            memory, torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True)
        )

    def _run_pair(self, call: Call, pair: Pair, scratch: _Scratch | None) -> None:
        dense = [_make_dense(tensor) for tensor in (pair.shard, *pair.full)]
        flatten = reals if call.op else _view_bytes
        shard, *shards = map(flatten, dense)
        if len(shards) == 1:
            shards = list(shards[0].view(self._size, -1).unbind())
        is_in_place = shard.data_ptr() == shards[self._rank].data_ptr()
        if not is_in_place and any(_overlap(shard, other) for other in dense[1:]):
            dense[0] = dense[0].clone()
            shard = flatten(dense[0])
        if call.op:
            self._reduce(call, shard, shards, scratch)
            _copy_all([pair.shard], dense[:1])
        else:
            self._gather(pair.shard.dtype, shard, shards, scratch)
            _copy_all(pair.full, dense[1:])

    def _gather(
        self, dtype: torch.dtype, shard: Tensor, outputs: list[Tensor], scratch: _Scratch | None
    ) -> None:
        channel, own = self._channel, self._channel.index
        self._job.begin_gather(channel.counterparts)
        if scratch is None:
            if shard.data_ptr() != outputs[self._rank].data_ptr():
                outputs[self._rank].copy_(shard)
            channel.gather(_to_arrays(outputs), dtype, shard.nbytes, 0)
            return
        channel.meet_neighbors()  # which would otherwise wait for this rank in a scatter
        for window in self._list_windows(shard, scratch):
            column, host = window.column, window.host
            column[own].copy_(shard[window.span])
            _copy_all([host[own]], [column[own]])
            self._wait_for_device(shard.device)
            channel.gather(_to_arrays(host), dtype, shard.nbytes, window.span.start)
            _copy_all(column[:own] + column[own + 1 :], host[:own] + host[own + 1 :])
            channel.meet_neighbors()
            self._run_locally(_start_gather, window.padded)
            _copy_all([output[window.span] for output in outputs], window.rows)
        self._confirm_result(shard.device)

    def _reduce(
        self, call: Call, shard: Tensor, inputs: list[Tensor], scratch: _Scratch | None
    ) -> None:
        channel, dtype, factor = self._channel, shard.dtype, float(call.factor)
        if scratch is None:
            out, *rows = _to_arrays([shard, *inputs])
            channel.reduce(rows, out, dtype, factor, self._size if call.op == "AVG" else 1)
            return
        for window in self._list_windows(shard, scratch):
            _copy_all(window.rows, [each[window.span] for each in inputs])
            window.padding.zero_()  # TORCH_NCCL_NAN_CHECK inspects it
            first = channel.meet_neighbors(factor)
            before, after, divisor = self._split_scale(call.op, dtype, factor, first)
            if before != 1:
                window.padded.mul_(before)
            self._run_locally(_start_reduction, window.padded)
            _copy_all(window.host, window.column)
            self._confirm_result(shard.device)
            rows = _to_arrays(window.host)
            channel.reduce(rows, rows[channel.index], dtype, after, divisor)
            _copy_all([shard[window.span]], [window.host[channel.index]])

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

    def _list_windows(self, shard: Tensor, scratch: _Scratch) -> Iterator[_Window]:
        step = self._window_bytes // shard.itemsize
        for start in range(0, shard.numel(), step):
            count = min(step, shard.numel() - start)
            padded = _view_rows(scratch.memory, self._size, count, shard.dtype)
            by_position = padded[:, :count].unbind()
            rows = [by_position[index] for index in self._order]
            host = column = [rows[rank] for rank in self._column]
            if scratch.pinned is not None:
                host = list(_view_rows(scratch.pinned, len(column), count, shard.dtype)[:, :count])
            span, padding = slice(start, start + count), padded[:, count:]
            yield _Window(span, padded.view(len(self._here), -1), padding, rows, column, host)

    def _run_locally(self, start: Callable[[Any, Tensor, Tensor], Any], padded: Tensor) -> None:
        """Run a collective in place among this machine's ranks, which have just met."""
        if len(self._here) > 1:
            channel, whole, own = self._channel, padded.view(-1), padded[self._position]
            gpus = () if padded.is_cpu else tuple(map(str, self._here))
            self._job.backends.run(
                self._here,
                gpus,
                padded.device,
                channel.what,
                lambda backend: start(backend, whole, own),
                channel.name,
            )

    def _confirm_result(self, device: torch.device) -> None:
        """Block until NCCL's calls have ended on all of this machine's ranks.

        If one has died, NCCL may abort its kernel before this rank hears of that.
        """
        if device.type != "cpu":
            self._wait_for_device(device)
            self._channel.meet_neighbors()

    def _wait_for_device(self, device: torch.device) -> None:
        """Block until the current stream is idle. Raise if a failure may have aborted NCCL."""
        if device.type == "cpu":
            return
        channel, peers, start = self._channel, self._job.peers, time.monotonic()
        event = accelerators.get_module(device.type).current_stream(device).record_event()
        while not event.query():
            peers.check(channel.what, ())
            waited = time.monotonic() - start
            if waited > channel.timeout:
                text = f"rank {peers.rank} has waited {waited:.0f} s for {device} in {channel.what}"
                hint = "look for an earlier call of NCCL that not all ranks have made"
                peers.fail(StallTimeout(text, peer=f"rank {peers.rank}", hint=hint))
            time.sleep(min(waited / 8, _LONGEST_PAUSE))
        peers.check(channel.what, ())


def _start_gather(backend: Any, whole: Tensor, own: Tensor) -> Any:
    return get_all_gather(backend)(whole, own)


def _start_reduction(backend: Any, whole: Tensor, own: Tensor) -> Any:
    if whole.is_cpu:  # Gloo's reduce-scatter is only an all-reduce plus copies
        return backend.allreduce([whole])
    return get_reduce_scatter(backend)(own, whole)


def _view_rows(memory: Tensor, rows: int, count: int, dtype: torch.dtype) -> Tensor:
    """View flat bytes as rows of at least ``count`` elements. NCCL is slow with unaligned ones."""
    return memory[: rows * align_size(count * dtype.itemsize)].view(dtype).view(rows, -1)


def _make_dense(tensor: Tensor) -> Tensor:
    return tensor.resolve_conj().resolve_neg().contiguous()


def _view_bytes(dense: Tensor) -> Tensor:
    return reals(dense).view(torch.uint8)


def _to_arrays(rows: Sequence[Tensor]) -> list[Bytes]:
    return [borrow_memory(row.view(torch.uint8)).numpy() for row in rows]


def _overlap(one: Tensor, other: Tensor) -> bool:
    distance = other.data_ptr() - one.data_ptr()
    return -other.nbytes < distance < one.nbytes


def _copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    for target, source in zip(targets, sources, strict=True):
        if target is not source:
            target.copy_(source, non_blocking=True)
