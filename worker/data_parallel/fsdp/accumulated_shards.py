"""Gives a node that joins the gradient shards which the others have accumulated so far.

FSDP sums only the gradient of each backward pass, and adds the mean to ``.grad``. A node that joins
between two passes of one optimizer step would lack the earlier means, and take another step.
"""

from __future__ import annotations

import torch

from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.fsdp import get_local_shard
from gradsum.worker.data_parallel.hierarchical.two_level_sums import begin_sum
from gradsum.worker.features.components import Component
from gradsum.worker.features.nodes import Node
from gradsum.worker.tensors.holders import Named
from gradsum.worker.tensors.wire_bytes import spec_of


class AccumulatedShards(Component):
    """Makes the gradients of ``shards`` equal on all nodes at the first sum after a join."""

    def __init__(self, client: Client, node: Node, group: str, shards: Named) -> None:
        self._client = client
        self._name = f"{group}/accumulated/{node.local_rank}"
        self._policy = Policy(ranks=node.column)
        self._shards = shards
        self._fence = client.session.roster.fence
        self._is_due = False
        client.features.add(self)

    def settle(self) -> None:
        """Note whether ranks joined at the last fence, before the next one replaces its roster."""
        roster = self._client.session.roster
        self._is_due |= roster.fence != self._fence and bool(roster.joined)
        self._fence = roster.fence

    def share(self) -> None:
        """After a join, replace each ``.grad`` by its mean over the nodes that have one."""
        self.settle()
        if not self._is_due:
            return
        self._is_due = False
        flags = [shard.grad is not None for _, shard in self._shards]
        counts = torch.tensor(flags, dtype=torch.int32, device="cpu")
        self._sum([("counts", counts)])
        gradients = []
        for (name, shard), count in zip(self._shards, counts.tolist(), strict=True):
            if count:
                grad = shard.grad = torch.zeros_like(shard) if shard.grad is None else shard.grad
                # Divided first, since the sum of scaled gradients might overflow.
                gradients.append((name, get_local_shard(grad).div_(count)))
        self._sum([(name, gradient) for name, gradient in gradients if gradient.numel()])

    def _sum(self, tensors: Named) -> None:
        sums = []
        for name, tensor in tensors:
            spec = spec_of(f"{self._name}/{name}", tensor, self._policy)
            sums.append(begin_sum(None, self._client, tensor, spec, average=False))
        for started in sums:
            started.handle.wait()
            started.finish()
