"""Known inputs for all-gathers and reduce-scatters, and the count of what gradsum has carried."""

from __future__ import annotations

from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor

from gradsum.scheduler.coordinator.status.network_traffic import SHARDS_PLAIN
from gradsum.worker.session.global_session import default

all_gather: Final = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)
reduce_scatter: Final = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)


def count_carried(kind: str = SHARDS_PLAIN) -> int:
    """Return the bytes of shards that this rank has had for the other machine.

    With ``SHARDS_SENT``, return the bytes that it has needed to send them.
    """
    client: Any = default.client
    return int(client.session.notes.get(kind, 0))


def draw_rows(seed: int, size: int, count: int, dtype: torch.dtype) -> Tensor:
    """Return a row for each of ``size`` ranks, of integers whose sums are exact in any order."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(8, (size, count), generator=generator, dtype=dtype)


class ShardData:
    """The tensors of a gather and a scatter on this rank's GPU, and their expected results.

    Attributes:
        rows: The shard of each rank, on the CPU. A gather must return all of them.
        parts: The input of a scatter, which differs on each rank.
        sum: What a scatter must return, on the CPU.
    """

    def __init__(self, rows: Tensor, rank: int) -> None:
        size = len(rows)
        self.rows = rows
        self.rank = rank
        self.sum = size * rows[rank] + sum(range(size))
        self.shard = rows[rank].cuda()
        self.parts = (rows + rank).flatten().cuda()
        self.gathered = torch.zeros_like(self.parts)
        self.reduced = torch.zeros_like(self.shard)

    def gather(self, **options: Any) -> Any:
        """Gather ``shard`` into ``gathered``."""
        return all_gather(self.gathered, self.shard, **options)

    def scatter(self, **options: Any) -> Any:
        """Reduce and scatter ``parts`` into ``reduced``."""
        return reduce_scatter(self.reduced, self.parts, **options)
