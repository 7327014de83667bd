"""The collective calls of the ranks of one machine: NCCL between GPUs, Gloo between CPUs.

Gloo takes calls in any order if sums and results have a process group each: the ranks start all
sums in one order, and collect the results in another one, which depends on when these arrive.

On a GPU the kernels of a call wait for those of the other ranks, and keep later ones waiting, those
of other process groups too. So there all calls must have one order (``ordered``), and need only one
process group.
"""

from __future__ import annotations

import logging
import threading
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, ProcessGroupGloo, Store
from torch.distributed.distributed_c10d import _get_default_store

from gradsum.worker.training.hierarchical.ranks import MachineRanks

log = logging.getLogger(__name__)

_ABORT_TIMEOUT = 10.0
"""Seconds to wait for NCCL to abort."""


class Collectives:
    """The ranks of this machine. They create it together, and make the same calls in the same
    order. Tensors are flat, and their length is a multiple of ``size``."""

    _aborting: threading.Thread | None = None

    def __init__(
        self, ranks: MachineRanks, device: torch.device, timeout: float, store: Store | None = None
    ) -> None:
        """timeout: seconds for each call. store: by default that of torch's world."""
        self.ranks = ranks
        self.device = device
        self.size = len(ranks.here)
        self.place = ranks.here.index(ranks.rank)
        self.ordered = device.type == "cuda"
        self.whole = len(ranks.rows) == 1 and not self.ordered
        """Whether ``reduce`` leaves the sum of all ranks on each of them."""
        name = f"gradsum {ranks.token} {device.type} {ranks.here[0]}"
        found = PrefixStore(name, store or _get_default_store())
        limit = timedelta(seconds=timeout)
        self._sums = self._open(PrefixStore("sums", found), limit)
        self._results = (
            self._sums if self.ordered else self._open(PrefixStore("results", found), limit)
        )

    def _open(self, store: Store, timeout: timedelta) -> Any:
        if self.device.type != "cuda":
            return ProcessGroupGloo(store, self.place, self.size, timeout)
        options: Any = dist.ProcessGroupNCCL.Options()
        options._timeout = timeout
        group: Any = dist.ProcessGroupNCCL(store, self.place, self.size, options)
        group.allreduce([torch.zeros(1, device=self.device)]).wait()  # the first call connects
        return group

    def close(self) -> None:
        """End the process group of a GPU, as NCCL wants it before the process exits."""
        if self._aborting is not None:
            self.abort()
        elif self.device.type == "cuda":
            torch.cuda.synchronize(self.device)  # other ranks need the calls that are running
            group = self._sums  # its method had another name before torch 2.7
            (group.shutdown if hasattr(group, "shutdown") else group._shutdown)()

    def start_abort(self) -> None:
        """Abort NCCL's kernels, which would wait for a failed rank and block every thread that
        synchronizes the device. That can take long, and the I/O thread must not wait for it."""
        if self.device.type == "cuda" and self._aborting is None:
            thread = threading.Thread(target=self._abort_group, name="gradsum-abort", daemon=True)
            thread.start()
            self._aborting = thread

    def abort(self) -> None:
        """Abort NCCL's kernels, and wait for that."""
        self.start_abort()
        if self._aborting is not None:
            self._aborting.join(_ABORT_TIMEOUT)

    def _abort_group(self) -> None:
        group = self._sums  # before torch 2.6, _shutdown aborts
        try:
            torch.cuda.set_device(self.device)  # a new thread would use device 0
            (group.abort if hasattr(group, "abort") else group._shutdown)()
        except RuntimeError as error:
            log.warning("could not abort the NCCL group of this machine: %s", error)

    def part(self, whole: torch.Tensor) -> torch.Tensor:
        """This rank's part of a tensor."""
        length = whole.numel() // self.size
        return whole.narrow(0, self.place * length, length)

    def reduce(self, whole: torch.Tensor) -> dist.Work:
        """Start to sum a tensor in place. Only this rank's part of the result is valid,
        unless ``whole`` is set."""
        if self.device.type == "cuda":
            work = self._sums._reduce_scatter_base(self.part(whole), whole)
        else:  # torch makes Gloo's reduce-scatter of an all-reduce and copies
            work = self._sums.allreduce([whole])
        return work  # type: ignore[no-any-return]

    def gather(self, whole: torch.Tensor) -> torch.futures.Future[Any]:
        """Start to fill a tensor with the parts of all ranks."""
        return self._results._allgather_base(whole, self.part(whole)).get_future()  # type: ignore[no-any-return]
