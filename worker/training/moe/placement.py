"""The assignment of a layer's experts to ranks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch

from gradsum.worker.exchange.group import Group


@dataclass(frozen=True, eq=False)
class Sharding:
    """Where the experts of one layer are.

    Each replica is a run of consecutive ranks, so that tokens stay within a machine if possible.
    Its ranks hold consecutive ranges of experts, whose lengths differ by at most one.

    Attributes:
        name: The name of the experts module in the model.
        num_experts: The number of experts in the unsharded layer.
        group: The ranks of this replica, which exchange tokens.
        world: All ranks.
        notes: The session's notes, where token counts are published.
    """

    name: str
    num_experts: int
    group: Group
    world: Group
    notes: dict[str, Any]

    def find_owners(self, experts: torch.Tensor) -> torch.Tensor:
        """Map expert indices to group members, and dropped assignments to the group's size."""
        return experts * self.group.size // self.num_experts

    @property
    def local_experts(self) -> range:
        """The experts of this rank. The range may be empty."""
        bounds = self.group.index, self.group.index + 1
        return range(*(-(-i * self.num_experts // self.group.size) for i in bounds))

    @property
    def holders(self) -> tuple[int, ...]:
        """The ranks that have the same experts as this one."""
        return tuple(self.world.ranks[self.group.index :: self.group.size])

    def __deepcopy__(self, memo: dict[int, Any]) -> Sharding:
        return self
