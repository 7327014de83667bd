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
from functools import partial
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

_ABORT_TIMEOUT = 10.0
"""Seconds to wait for NCCL to abort."""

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

    def close(self) -> None:
        """Shut down the NCCL process group, as NCCL requires before the process exits."""
        if self._aborting is not None:
            self.abort()
        elif self.device.type == "cuda":
            nccl.shut_down(self._sums, self.device)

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
            self._aborting.join(_ABORT_TIMEOUT)

    def shard(self, flat: torch.Tensor) -> torch.Tensor:
        """Return this rank's view of ``flat``, which is split equally among a machine's ranks."""
        length = flat.numel() // self.size
        return flat.narrow(0, self.local_rank * length, length)

    def reduce(self, flat: torch.Tensor) -> dist.Work:
        """Start summing ``flat`` in place over this machine's ranks.

        Unless ``replicated``, only the part ``shard(flat)`` of the result is valid.
        """
        if self.device.type == "cuda":
            work = get_reduce_scatter(self._sums)(self.shard(flat), flat)
        else:  # Gloo's reduce-scatter is only an all-reduce plus copies
            work = self._sums.allreduce([flat])
        return work  # type: ignore[no-any-return]

    def reduce_in_place(self, flat: torch.Tensor) -> None:
        """Reduce-scatter a tensor of any length, and make the current stream wait for that.

        The elements behind the equal shards are summed on all ranks. Gloo blocks the host.
        """
        even = flat.numel() // self.size * self.size
        with self._stage(flat) as values:
            if even:
                self.reduce(values[:even]).wait()
            if even < flat.numel():
                self._sums.allreduce([values[even:]]).wait()

    def gather_in_place(self, flat: torch.Tensor) -> None:
        """All-gather shards of which the last may be longer, and make the current stream wait.

        Without that wait, torch would keep the tensor allocated until this group's next call.
        """
        even = flat.numel() // self.size * self.size
        with self._stage(flat) as values:
            if even:
                get_all_gather(self._results)(values[:even], self.shard(values[:even])).wait()
            if even < flat.numel():
                options = dist.BroadcastOptions()
                options.rootRank = self.size - 1
                self._results.broadcast([values[even:]], options).wait()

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
        return get_all_gather(self._results)(flat, self.shard(flat)).get_future()  # type: ignore[no-any-return]
