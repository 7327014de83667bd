"""Finds out which machines take part in a backward pass with all of their ranks.

A rank in ``gradsum.join()`` launches no NCCL call, so the other ranks of its machine must not wait
for one. The service knows such a rank as absent (E7), so ranks count themselves in two small sums:
within the machine before its first NCCL call, and across machines before its results are used.

A rank that waits for its machine cannot answer another collective. So a rank that makes one first
objects in the machine's sum, which releases the others. They count again at the end of the pass.

A rank cannot object before a collective that gradsum does not see (unseen_groups.py). If one is
possible, a second sum confirms the machine's, and a rank that has waited too long objects in that.
The ranks then also agree on each further bucket, since such a collective may begin in any pass.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

import torch

from gradsum.errors import PeerLost, StallTimeout
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.tensors.wire_bytes import spec_of

PATIENCE: Final = 10.0
"""Seconds after which a rank assumes that a late one waits for it in an unseen collective."""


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
        self._abandoned: Sum | None = None  # the count that the objection revokes
        self._confirms_buckets = False
        self._unread: list[Sum] = []  # the counts in which this rank has objected to a bucket

    def postpone_pass(self) -> None:
        """Release the ranks of this machine from ``begin_pass``, unless the pass has begun."""
        if self._counts is None and self._objection is None:
            self._objection = self._count_machine(objects=True)

    def begin_pass(self, timeout: float, *, may_give_up: bool = False) -> bool | None:
        """Wait for the ranks of this machine, and return whether none of them is absent.

        Returns None if one of them has postponed the pass, and must then be called again. This
        rank does so itself if it ``may_give_up`` and the others are late.
        """
        local, self._objection = self._objection, None
        abandoned, self._abandoned = self._abandoned, None
        if abandoned is not None:
            self._read_count(abandoned, timeout)
        if local is None:
            local = self._count_machine(objects=False, is_revocable=may_give_up)
            if may_give_up and not _arrives_within(local, min(PATIENCE, timeout / 2)):
                self._abandoned, self._objection = local, self._count_machine(objects=True)
                return None
        present, objections, revocable = self._read_count(local, timeout)
        if revocable and not objections:
            present, objections, _ = self._read_count(self._count_machine(objects=False), timeout)
        if objections:
            return None
        self._confirms_buckets = bool(revocable)
        is_whole = present == len(self._here)
        counts = torch.zeros(self._machines + 1, dtype=torch.int32, device="cpu")
        counts[self._machine if is_whole else -1] = 1
        self._counts = self._count("backward pass", counts, self._policy.ranks)
        return is_whole

    def confirm_bucket(self, timeout: float, *, objects: bool) -> bool:
        """Return whether this machine's ranks launch a further bucket before the pass ends."""
        if not self._confirms_buckets:
            return not objects
        arrival = self._count_machine(objects=False)
        if objects or not _arrives_within(arrival, min(PATIENCE, timeout / 2)):
            self._unread = [arrival, self._count_machine(objects=True)]
            return False
        self._read_count(arrival, timeout)
        _, objections, _ = self._read_count(self._count_machine(objects=False), timeout)
        return not objections

    def end_pass(self, timeout: float) -> Gaps | None:
        """Wait for all machines, and return None unless one of them lacks some of its ranks."""
        counts, self._counts = self._counts, None
        while self._unread:
            self._read_count(self._unread.pop(0), timeout)
        if counts is None:
            return None
        members = counts.handle.wait(timeout).members
        *whole, others = counts.finish().tolist()
        if not others:
            return None
        first = next((machine for machine, count in enumerate(whole) if count), None)
        return Gaps(first == self._machine, members)

    def _read_count(self, count: Sum, timeout: float) -> list[int]:
        if count.handle.wait(timeout).members < len(self._here):
            ranks = f"rank {format_ranges(self._here)}"
            raise PeerLost(
                f"the gradients of {self._name!r} are not summed: one of {ranks} has left the job",
                peer=ranks,
                hint="the workers of a node fail together: see the output of the others",
            )
        return count.finish().tolist()

    def _count_machine(self, *, objects: bool, is_revocable: bool = False) -> Sum:
        here = self._here
        values = torch.tensor([1, objects, is_revocable], dtype=torch.int32, device="cpu")
        return self._count(f"backward pass on the machine of rank {here[0]}", values, here)

    def _count(self, what: str, values: torch.Tensor, ranks: tuple[int, ...]) -> Sum:
        (entry,) = self._client.enter(
            [spec_of(f"{self._name}/{what}", values, Policy(ranks=ranks))]
        )
        session = self._client.session
        return entry.sum(session, values, values, average=False, priority=HIGHEST_PRIORITY)


def _arrives_within(count: Sum, seconds: float) -> bool:
    with suppress(StallTimeout):
        count.handle.wait(seconds)
    return count.handle.done()
