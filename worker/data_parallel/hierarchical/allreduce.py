"""All-reduces of a process group that are summed inside each machine first."""

from __future__ import annotations

import socket

import torch

from gradsum.errors import GradsumError
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.allreduce import AllReduce
from gradsum.worker.calls.entry import Sum
from gradsum.worker.compat.c10d import Store
from gradsum.worker.data_parallel.hierarchical.choice import choose_group_series
from gradsum.worker.data_parallel.hierarchical.ranks import (
    MachineRanks,
    can_sum_on,
    require_own_gpus,
    warn_direct_sums,
)
from gradsum.worker.data_parallel.hierarchical.two_level_sums import (
    TwoLevelSums,
    begin_sum,
)
from gradsum.worker.tensors.accelerators import identify_gpu
from gradsum.worker.tensors.host_buffers import Staging


class MachineAllReduce(AllReduce):
    """An all-reduce that sums within each machine first. Call ``connect`` before using it."""

    timeout: float | None = None
    """Replaces ``stall_timeout`` for later calls."""

    def connect(self, ranks: MachineRanks, store: Store) -> None:
        """Set the group's ranks by machine, and a rendezvous store that is private to the group."""
        self._ranks = ranks
        self._store = store
        self._machine: dict[torch.device, TwoLevelSums | None] = {}

    def open_device(self, device: torch.device) -> TwoLevelSums | None:
        """Return the series of a device, or None. Collective at first: all make the same calls."""
        if device not in self._machine:
            self._machine[device] = self._open(device)
        return self._machine[device]

    def abort(self, error: GradsumError) -> None:
        super().abort(error)
        for series in list(self._machine.values()):
            if series is not None:
                series.abort(error)

    def _open(self, device: torch.device) -> TwoLevelSums | None:
        """Set up the sums of a device, or return None if they go directly to the servers."""
        if not can_sum_on(device):
            warn_direct_sums(self._ranks.rank, device.type)
            return None
        if gpu := identify_gpu(device):
            self._store.set(f"gpu of {self._ranks.rank}", gpu)
            gpus = {rank: self._store.get(f"gpu of {rank}").decode() for rank in self._ranks.here}
            require_own_gpus(gpus, socket.gethostname())
        return choose_group_series(self._client, self._ranks, device, self._store)

    def _start_without_series(
        self, named: list[tuple[torch.Tensor, TensorSpec]], average: bool, staging: Staging | None
    ) -> list[Sum]:
        sums = self.open_device(named[0][0].device)
        if sums is None:
            return super()._start_without_series(named, average, staging)
        sums.timeout = self.timeout
        started = [
            begin_sum(sums, self._client, tensor, spec, staging=staging, average=average)
            for tensor, spec in named
        ]
        sums.collect()
        return started
