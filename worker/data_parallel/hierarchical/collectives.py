"""Collectives among the ranks of one machine: NCCL for GPUs, Gloo for CPUs.

With Gloo, reductions and all-gathers use separate process groups, so ranks may interleave the two
differently, depending on when sums arrive.

An NCCL kernel waits for the other ranks and blocks later kernels, even those of other process
groups. On GPUs all calls therefore need one order (``ordered``), and one process group suffices.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import cached_property, partial
from typing import Any

import torch
import torch.distributed as dist

from gradsum.worker.compat.c10d import (
    PrefixStore,
    Store,
    get_all_gather,
    get_default_store,
    get_reduce_scatter,
)
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.exchange import gloo, nccl
from gradsum.worker.features.components import Resource
from gradsum.worker.tensors.accelerators import get_module, synchronize_device, use_stream

_ALIGNMENT = 16
"""NCCL is much slower unless each shard begins at a multiple of this many bytes."""

_WATCHDOG_MARGIN = timedelta(seconds=60)
"""NCCL's timeout is twice gradsum's, plus this.

Its watchdog terminates the process, so gradsum's error and abort must come first. And it counts
from the launch of a kernel, which precedes gradsum's wait by up to a backward pass.
"""


class Collectives(Resource):
    """Reduce-scatter and all-gather among the ranks of this machine.

    All of them create it together and make the same calls in the same order. Tensors are flat, and
    unless a method says otherwise, their length is a multiple of ``size``.
    """

    closes_last = True
    _aborting: threading.Thread | None = None

    def __init__(
        self,
        ranks: MachineRanks,
        device: torch.device,
        timeout: float,
        store: Store | None = None,
        check_job: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the machine's process groups, with a ``timeout`` in seconds for each collective.

        ``store`` defaults to that of torch's default process group. ``check_job`` raises if the
        job fails while Gloo connects.
        """
        self.ranks = ranks
        self.device = device
        self.size = len(ranks.here)
        self.local_rank = ranks.here.index(ranks.rank)
        self.ordered = device.type == "cuda"
        self.replicated = len(ranks.rows) == 1 and not self.ordered
        """Whether ``reduce`` leaves the sum of all ranks on each of them."""
        name = f"gradsum {ranks.token} {device.type} {ranks.here[0]}"
        prefixed = PrefixStore(name, store or get_default_store())
        limit = timedelta(seconds=timeout)
        self._sums = self._results = self._open(PrefixStore("sums", prefixed), limit, check_job)
        if not self.ordered:
            self._results = self._open(PrefixStore("results", prefixed), limit, check_job)

    def _open(self, store: Store, timeout: timedelta, check_job: Callable[[], None]) -> Any:
        if self.device.type != "cuda":
            connect = partial(gloo.connect, store, self.local_rank, self.size, timeout)
            return gloo.connect_in_background(connect, check_job)
        watchdog = 2 * timeout + _WATCHDOG_MARGIN
        return nccl.connect(store, self.local_rank, self.size, self.device, watchdog)

    @property
    def is_aborted(self) -> bool:
        """Whether NCCL has been told to abort."""
        return self._aborting is not None

    def set_timeout(self, seconds: float) -> None:
        """Change the timeout of Gloo. The callers of NCCL have their own deadlines."""
        if self.device.type != "cuda":
            for backend in self._sums, self._results:
                gloo.set_timeout(backend, seconds)

    def close(self) -> None:
        """Finish NCCL's running calls, which the other ranks need, and end its process group."""
        if self._aborting is not None:
            self.abort()
        elif self.device.type == "cuda":
            synchronize_device(self.device)  # NCCL's watchdog limits this
            nccl.release(self._sums, self.device)

    def start_abort(self) -> None:
        """Abort NCCL's kernels on a background thread, since that is too slow for the I/O thread.

        Otherwise they would wait for a failed rank and block every thread that synchronizes.
        """
        if self.device.type == "cuda" and self._aborting is None:
            thread = threading.Thread(
                target=nccl.abort, args=(self._sums, self.device), name="gradsum-abort", daemon=True
            )
            thread.start()
            self._aborting = thread

    def abort(self) -> None:
        """Abort NCCL's kernels and wait for the abort to finish."""
        self.start_abort()
        if self._aborting is not None:
            self._aborting.join(nccl.END_TIMEOUT)

    def shard(self, flat: torch.Tensor) -> torch.Tensor:
        """Return this rank's view of ``flat``, which is split equally among a machine's ranks."""
        length = flat.numel() // self.size
        return flat.narrow(0, self.local_rank * length, length)

    def reduce(self, flat: torch.Tensor) -> Any:
        """Start summing ``flat`` in place over this machine's ranks, and return the Work.

        Unless ``replicated``, only the part ``shard(flat)`` of the result is valid.
        """
        if self.device.type != "cuda":  # Gloo's reduce-scatter is only an all-reduce plus copies
            return self._sums.allreduce([flat])
        scatter = get_reduce_scatter(self._sums)
        return self._run_aligned(lambda whole: scatter(self.shard(whole), whole), flat)

    def reduce_in_place(self, flat: torch.Tensor) -> None:
        """Reduce-scatter a tensor of any length, and make the current stream wait for that.

        The elements behind the equal shards are summed on all ranks. Gloo blocks the host.
        """
        even = self.ranks.measure_shard(flat.numel()) * self.size
        with self._stage(flat) as values:
            if even:
                self._wait(self.reduce(values[:even]))
            if even < flat.numel():
                self._wait(self._sums.allreduce([values[even:]]))

    def gather_in_place(self, flat: torch.Tensor) -> None:
        """All-gather shards of which the last may be longer, and make the current stream wait."""
        even = self.ranks.measure_shard(flat.numel()) * self.size
        with self._stage(flat) as values:
            if even:
                self._wait(self._start_gather(values[:even]))
            if even < flat.numel():
                options = dist.BroadcastOptions()
                options.rootRank = self.size - 1
                self._wait(self._results.broadcast([values[even:]], options))

    def _wait(self, work: Any) -> None:
        if self.device.type == "cuda":
            nccl.wait_on_stream(work)
        else:
            work.wait()

    @contextmanager
    def _stage(self, flat: torch.Tensor) -> Iterator[torch.Tensor]:
        """Yield ``flat``, or for Gloo a host copy of a device's tensor, which is written back."""
        if flat.device.type == self.device.type:
            yield flat
            return
        with torch.inference_mode(False):  # Gloo's threads write to it
            copy = torch.empty_like(flat, device=self.device).copy_(flat)
        yield copy
        with torch.inference_mode():
            flat.copy_(copy)

    def gather(self, flat: torch.Tensor) -> torch.futures.Future[Any]:
        """Start an in-place all-gather of the local ranks' shards."""
        return self._start_gather(flat).get_future()  # type: ignore[no-any-return]

    def _start_gather(self, flat: torch.Tensor) -> Any:
        gather = get_all_gather(self._results)
        return self._run_aligned(lambda whole: gather(whole, self.shard(whole)), flat)

    def _run_aligned(self, start: Callable[[torch.Tensor], Any], flat: torch.Tensor) -> Any:
        """Start a call in place, on a padded copy if the shards are not aligned for NCCL.

        Those of two_level_sums.py cannot move, since compression keeps state for each.
        """
        rows = flat.view(self.size, -1)
        missing = -rows[0].nbytes % _ALIGNMENT
        if not flat.is_cuda or not (missing or flat.data_ptr() % _ALIGNMENT):
            return start(flat)
        length, stream = rows.shape[1], self._padding_stream
        stream.wait_stream(torch.cuda.current_stream(self.device))
        flat.record_stream(stream)
        with use_stream(stream), torch.inference_mode():
            padded = rows.new_zeros(self.size, length + missing // flat.itemsize)
            padded[:, :length].copy_(rows)
            nccl.wait_on_stream(start(padded.view(-1)))
            rows.copy_(padded[:, :length])
            return _StreamWork(stream, flat)

    @cached_property
    def _padding_stream(self) -> Any:
        return get_module("cuda").Stream(self.device)


class _StreamWork:
    """Like a Work of NCCL, for the kernels so far of the current ``stream``."""

    def __init__(self, stream: Any, result: torch.Tensor) -> None:
        self._end = stream.record_event()
        self._future: torch.futures.Future[Any] = torch.futures.Future(devices=[result.device])
        self._future.set_result([result])

    def wait(self) -> None:
        self._future.wait()

    def is_completed(self) -> bool:
        return bool(self._end.query())

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future
