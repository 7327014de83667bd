"""The machines of a replica's ranks, and the way of a token that is sent once to each.

In the first hop, a token goes to one rank of each other machine that has any of its experts, the
*gateway*. In the second hop, each rank passes its own tokens and those that it has received on to
its neighbors, the other ranks of its machine. The results are summed on the way back.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from gradsum.worker.model_parallel.moe.routing_table import Row

_WORTH_SAVING: Final = 1 / 3

_log = logging.getLogger("gradsum.worker")


class Targets(NamedTuple):
    """For each member of the group, the rank to which a hop sends the tokens for its experts.

    The size of the group stands for none. A last entry maps dropped assignments to it.
    """

    across: Tensor
    within: Tensor


class Machines:
    """The machines of a group's members. They may have any numbers of ranks, in any order.

    Args:
        machines: An ID of each member's machine.
        index: This rank's place in the group.
    """

    def __init__(self, machines: Sequence[Hashable], index: int) -> None:
        self._machines = list(machines)
        self._index = index
        self._members: dict[Hashable, list[int]] = {}
        for member, machine in enumerate(machines):
            self._members.setdefault(machine, []).append(member)
        self._neighbors = [member for member in self._members[machines[index]] if member != index]
        # The rank of this machine that has a member's tokens after the first hop.
        self._carriers = [self._find_gateway(source, index) for source in range(len(machines))]
        self._targets: dict[torch.device, Targets] = {}

    @property
    def allows_two_hops(self) -> bool:
        """Whether there are several machines, and one of them has several ranks."""
        return 1 < len(self._members) < len(self._machines)

    def _find_gateway(self, source: int, owner: int) -> int:
        """Return the rank of ``owner``'s machine that first has the tokens of ``source``."""
        local_index = self._members[self._machines[source]].index(source)
        ranks = self._members[self._machines[owner]]
        return ranks[local_index % len(ranks)]

    def get_targets(self, device: torch.device) -> Targets:
        """Return the targets of both hops on a device."""
        if device not in self._targets:
            size = len(self._machines)
            across = [size] * (size + 1)
            within = [size] * (size + 1)
            for owner in range(size):
                if owner in self._neighbors:
                    within[owner] = owner
                elif owner != self._index:
                    across[owner] = self._find_gateway(self._index, owner)
            table = torch.tensor([across, within], device="cpu").to(device, non_blocking=True)
            self._targets[device] = Targets(*table)
        return self._targets[device]

    def count_second_hop(self, table: Sequence[Row]) -> tuple[list[int], list[int]]:
        """Return how many tokens this rank sends to each member, and receives from each."""
        sends = [0] * len(table)
        receives = [0] * len(table)
        for row, carrier in zip(table, self._carriers, strict=True):
            if carrier == self._index:
                for neighbor in self._neighbors:
                    sends[neighbor] += row.wanted[neighbor]
            else:
                receives[carrier] += row.wanted[self._index]
        return sends, receives

    def estimate_saving(self, num_experts: int, top_k: int) -> float:
        """Return the fraction of the bytes between machines that two hops save for even routing."""
        size = len(self._machines)
        top_k = min(top_k, num_experts)
        owned = Counter(expert * size // num_experts for expert in range(num_experts))

        def compute_chance(experts: int) -> float:
            return 1 - math.comb(num_experts - experts, top_k) / math.comb(num_experts, top_k)

        by_rank = 0.0
        by_machine = 0.0
        for members in self._members.values():
            senders = size - len(members)
            by_rank += senders * sum(compute_chance(owned[member]) for member in members)
            by_machine += senders * compute_chance(sum(owned[member] for member in members))
        return 1 - by_machine / by_rank if by_rank else 0.0


class Advice:
    """Names ``by_machine`` once for a model. Only a forward pass shows a layer's ``top_k``."""

    def __init__(self, machines: Machines) -> None:
        self._machines = machines
        self._examined: set[tuple[int, int]] = set()
        self._is_given = False

    def give(self, num_experts: int, top_k: int) -> None:
        """Log the option if it would save a third of such a layer's bytes between machines."""
        if self._is_given or (num_experts, top_k) in self._examined:
            return
        self._examined.add((num_experts, top_k))
        saving = self._machines.estimate_saving(num_experts, top_k)
        if saving >= _WORTH_SAVING:
            self._is_given = True
            _log.info(
                "gradsum.moe.shard(model, by_machine=True) would send about %.0f%% fewer bytes of "
                "tokens between machines. It rounds differently",
                100 * saving,
            )
