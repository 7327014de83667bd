"""All-reduces of a process group that are summed inside each machine first."""

from __future__ import annotations

import torch
from torch._C._distributed_c10d import Store

from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.allreduce import AllReduce
from gradsum.worker.calls.entry import Sum
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.training.hierarchical.ranks import MachineRanks
from gradsum.worker.training.hierarchical.two_level_sums import TwoLevelSums, begin_sum, sums_of


class MachineAllReduce(AllReduce):
    """An all-reduce that sums within each machine first. Call ``connect`` before using it."""

    def connect(self, ranks: MachineRanks, store: Store) -> None:
        """Set the group's ranks by machine, and a rendezvous store that is private to the group."""
        self._ranks = ranks
        self._store = store
        self._machine: dict[torch.device, TwoLevelSums] = {}

    def _start(
        self, tensor: torch.Tensor, spec: TensorSpec, average: bool, staging: Staging | None
    ) -> Sum:
        sums = self._machine.get(tensor.device)
        if sums is None:  # collective: all ranks make the same calls
            sums = sums_of(self._client, self._ranks, tensor.device, self._store)
            self._machine[tensor.device] = sums
        found = begin_sum(
            sums,
            self._client,
            tensor,
            spec,
            average=average,
            priority=HIGHEST_PRIORITY,
            staging=staging,
        )
        sums.collect()
        return found
