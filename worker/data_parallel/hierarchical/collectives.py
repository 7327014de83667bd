"""Collectives among the ranks of one machine: NCCL for GPUs, Gloo for CPUs.

With Gloo, reductions and all-gathers use separate process groups, so ranks may interleave the two
differently, depending on when sums arrive.

An NCCL kernel waits for the other ranks and blocks later kernels, even those of other process
groups. On GPUs all calls therefore need one order (``ordered``), and one process group suffices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any

import torch
import torch.distributed as dist

from gradsum.errors import GradsumError, StallTimeout
from gradsum.worker.compat.c10d import (
    PrefixStore,
    Store,
    get_all_gather,
    get_default_store,
    get_reduce_scatter,
)
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.exchange import gloo
from gradsum.worker.exchange.communicator import Communicator
from gradsum.worker.exchange.sole_use import Claim, claim_process
from gradsum.worker.features.components import Resource
from gradsum.worker.polling import poll
from gradsum.worker.tensors.accelerators import (
    get_module,
    synchronize_device,
    use_stream,
)

_LOOPBACK = "127.0.0.1"
_ALIGNMENT = 16
"""NCCL is much slower unless each shard begins at a multiple of this many bytes."""


class Collectives(Resource):
    """Reduce-scatter and all-gather among the ranks of this machine.

    All of them create it together and make the same calls in the same order. Tensors are flat, and
    unless a method says otherwise, their length is a multiple of ``size``.
    """

    closes_last = True
    is_spoiled = False
    """Whether an abort may have interrupted an all-gather without the script's knowledge."""
    _last_gather: Any = None  # an event on the GPU after it

    def __init__(
        self,
        ranks: MachineRanks,
        device: torch.device,
        timeout: float,
        store: Store | None = None,
        check_job: Callable[[], None] = lambda: None,
        fail_job: Callable[[GradsumError], None] = lambda error: None,
    ) -> None:
        """Create the machine's process groups, with a ``timeout`` in seconds for each collective.

        ``store`` defaults to that of torch's default process group. ``check_job`` raises if the
        job has failed, and ``fail_job`` makes it fail.
        """
        self.ranks = ranks
        self.device = device
        self.size = len(ranks.here)
        self.local_rank = ranks.here.index(ranks.rank)
        self.ordered = device.type == "cuda"
        self.replicated = len(ranks.rows) == 1 and not self.ordered
        """Whether ``reduce`` leaves the sum of all ranks on each of them."""
        name = f"gradsum {ranks.token} {device.type} {ranks.here[0]}"
        self._store = store or get_default_store()  # torch would not keep one of Python alive
        prefixed = PrefixStore(name, self._store)
        self._check_job = check_job
        self._fail_job = fail_job
        self._sums = self._results = self._open(PrefixStore("sums", prefixed), timeout)
        if not self.ordered:
            self._results = self._open(PrefixStore("results", prefixed), timeout)

    def _open(self, store: Store, timeout: float) -> Communicator:
        gpu = None
        if self.device.type == "cuda":
            gpu = self.device
            torch.cuda.set_device(gpu)  # the script may not have chosen one
        communicator = Communicator(self.ranks.here, self.ranks.rank, gpu, self._fail_job)
        # Without a process group, nobody has chosen an interface for Gloo, or opened a port for it.
        host = None if self.ranks.has_group else _LOOPBACK
        try:
            communicator.connect(store, timeout, self._check_job, host=host)
        except TimeoutError as error:
            self._check_job()
            peers = f"ranks {list(self.ranks.here)}"
            raise StallTimeout(
                f"{peers} of one machine have {error}",
                peer=peers,
                hint="one of these workers is late, or does not make the same calls: see its log",
            ) from error
        return communicator

    @property
    def is_aborted(self) -> bool:
        """Whether NCCL has been told to abort."""
        return self._sums.is_aborted

    @property
    def is_writing(self) -> bool:
        """Whether an all-gather on the GPU has been launched, and has not completed intact."""
        if self.is_spoiled:
            return True
        event = self._last_gather
        return event is not None and not self.is_aborted and not event.query()

    def claim_process(self, wait_for_calls: Callable[[], None]) -> Claim:
        """Claim this process for NCCL's communicator; see sole_use.py."""
        return claim_process(self._sums, wait_for_calls)

    def set_timeout(self, seconds: float) -> None:
        """Change the timeout of Gloo. The callers of NCCL have their own deadlines."""
        if self.device.type != "cuda":
            for communicator in self._sums, self._results:
                gloo.set_timeout(communicator.backend, seconds)

    def prepare_to_leave(self, timeout: float) -> None:
        """Wait for the last all-gather while the job can still report a lost neighbor."""
        for _ in poll(timeout):
            if not self.is_writing:
                return
            self._check_job()

    def close(self) -> None:
        """Finish NCCL's running calls, which the other ranks need, and end its process group."""
        if self.device.type == "cuda" and not self.is_aborted:
            synchronize_device(self.device)  # NCCL's watchdog limits this
        self._sums.close()

    def start_abort(self) -> None:
        """Abort NCCL's kernels on a background thread, since that is too slow for the I/O thread.

        Otherwise they would wait for a failed rank and block every thread that synchronizes.
        """
        if self.device.type == "cuda":
            self._sums.start_abort()

    def abort(self) -> None:
        """Abort NCCL's kernels and wait for the abort to finish."""
        if self.device.type == "cuda":
            self._sums.abort()

    def shard(self, flat: torch.Tensor) -> torch.Tensor:
        """Return this rank's view of ``flat``, which is split equally among a machine's ranks."""
        length = flat.numel() // self.size
        return flat.narrow(0, self.local_rank * length, length)

    def reduce(self, flat: torch.Tensor) -> Any:
        """Start summing ``flat`` in place over this machine's ranks, and return the Work.

        Unless ``replicated``, only the part ``shard(flat)`` of the result is valid.
        """
        if self.device.type != "cuda":  # Gloo's reduce-scatter is only an all-reduce plus copies
            return self._sums.launch(lambda it: it.allreduce([flat]))
        return self._run_aligned(self._launch_scatter, flat)

    def _launch_scatter(self, flat: torch.Tensor) -> Any:
        return self._sums.launch(lambda it: get_reduce_scatter(it)(self.shard(flat), flat))

    def reduce_in_place(self, flat: torch.Tensor, step: int) -> None:
        """Reduce-scatter a tensor of any length, and make the current stream wait for that.

        Each shard has ``step`` elements, and all ranks sum the rest. Gloo blocks the host.
        """
        even = step * self.size
        with self._stage(flat) as values:
            if even:
                self._wait(self.reduce(values[:even]))
            if even < flat.numel():
                self._wait(self._sums.launch(lambda it: it.allreduce([values[even:]])))

    def gather_in_place(self, flat: torch.Tensor, step: int) -> None:
        """All-gather shards of which the last may be longer, and make the current stream wait."""
        even = step * self.size
        with self._stage(flat) as values:
            if even:
                self._wait(self.gather(values[:even]))
            if even < flat.numel():
                options = dist.BroadcastOptions()
                options.rootRank = self.size - 1
                self._wait(self._results.launch(lambda it: it.broadcast([values[even:]], options)))

    def _wait(self, work: Any) -> None:
        self._sums.wait(work, self._check_job)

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

    def record_gather(self) -> None:
        """Let ``is_writing`` follow the all-gather for which the current stream waits."""
        if self.device.type == "cuda":
            self._last_gather = get_module("cuda").current_stream(self.device).record_event()

    def gather(self, flat: torch.Tensor) -> Any:
        """Start an in-place all-gather of the local ranks' shards, and return the Work."""
        return self._run_aligned(self._launch_gather, flat)

    def _launch_gather(self, flat: torch.Tensor) -> Any:
        return self._results.launch(lambda it: get_all_gather(it)(flat, self.shard(flat)))

    def _run_aligned(self, start: Callable[[torch.Tensor], Any], flat: torch.Tensor) -> Any:
        """Start a call in place, on a padded copy if the shards are not aligned for NCCL.

        Those of padded buffers cannot move, since compression keeps state for each.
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
            self._wait(start(padded.view(-1)))
            rows.copy_(padded[:, :length])
            return _StreamWork(flat)

    @cached_property
    def _padding_stream(self) -> Any:
        return get_module("cuda").Stream(self.device)


class _StreamWork:
    """Like a Work of NCCL, for the kernels so far of the current stream."""

    def __init__(self, result: torch.Tensor) -> None:
        self._future: torch.futures.Future[Any] = torch.futures.Future(devices=[result.device])
        self._future.set_result([result])

    def wait(self) -> None:
        self._future.wait()

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future
