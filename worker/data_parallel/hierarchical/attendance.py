"""Finds out which machines take part in a backward pass with all of their ranks.

A rank in ``gradsum.join()`` launches no NCCL call, so the other ranks of its machine must not wait
for one. The service knows such a rank as absent (E7), so ranks count themselves in two small sums:
within the machine before its first NCCL call, and across machines before its results are used.

A rank that waits for its machine cannot answer another collective. So a rank that makes one first
objects in the machine's sum, which releases the others. They count again at the end of the pass.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from gradsum.errors import PeerLost
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.tensors.wire_bytes import spec_of


class Gaps(NamedTuple):
    """A pass in which some machines lack ranks.

    Attributes:
        is_first: Whether this machine is the first that lacks none.
        members: The divisor of a mean.
    """

    is_first: bool
    members: int


class Attendance:
    """Counts the ranks of each pass of one series. ``policy`` names all of its ranks."""

    def __init__(self, client: Client, name: str, ranks: MachineRanks, policy: Policy) -> None:
        self._client = client
        self._name = name
        self._here = ranks.here
        self._machine = ranks.rows.index(ranks.here)
        self._machines = len(ranks.rows)
        self._policy = policy
        self._counts: Sum | None = None
        self._objection: Sum | None = None

    def postpone_pass(self) -> None:
        """Release the ranks of this machine from ``begin_pass``, unless the pass has begun."""
        if self._counts is None and self._objection is None:
            self._objection = self._count_machine(objects=True)

    def begin_pass(self, timeout: float) -> bool | None:
        """Wait for the ranks of this machine, and return whether none of them is absent.

        Returns None if one of them has postponed the pass, and must then be called again.
        """
        here, local = self._here, self._objection or self._count_machine(objects=False)
        self._objection = None
        if local.handle.wait(timeout).members < len(here):
            ranks = f"rank {format_ranges(here)}"
            raise PeerLost(
                f"the gradients of {self._name!r} are not summed: one of {ranks} has left the job",
                peer=ranks,
                hint="the workers of a node fail together: see the output of the others",
            )
        present, objections = local.finish().tolist()
        if objections:
            return None
        is_whole: bool = present == len(here)
        counts = torch.zeros(self._machines + 1, dtype=torch.int32, device="cpu")
        counts[self._machine if is_whole else -1] = 1
        self._counts = self._count("backward pass", counts, self._policy.ranks)
        return is_whole

    def end_pass(self, timeout: float) -> Gaps | None:
        """Wait for all machines, and return None unless one of them lacks some of its ranks."""
        counts, self._counts = self._counts, None
        if counts is None:
            return None
        members = counts.handle.wait(timeout).members
        *whole, others = counts.finish().tolist()
        if not others:
            return None
        first = next((machine for machine, count in enumerate(whole) if count), None)
        return Gaps(first == self._machine, members)

    def _count_machine(self, *, objects: bool) -> Sum:
        here, values = self._here, torch.tensor([1, objects], dtype=torch.int32, device="cpu")
        return self._count(f"backward pass on the machine of rank {here[0]}", values, here)

    def _count(self, what: str, values: torch.Tensor, ranks: tuple[int, ...]) -> Sum:
        (entry,) = self._client.enter(
            [spec_of(f"{self._name}/{what}", values, Policy(ranks=ranks))]
        )
        session = self._client.session
        return entry.sum(session, values, values, average=False, priority=HIGHEST_PRIORITY)
