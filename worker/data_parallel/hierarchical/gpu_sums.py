"""Decides when the buckets of DDP launch NCCL's calls, so that all ranks have one order.

- ``sum_in_place`` launches a reduce-scatter at once, unless its place among the other collectives
  of the pass may vary by rank. ``collect`` launches the remaining ones, and the all-gathers.
- With ``local=auto``, 16-bit values are added as NCCL adds them, unless ``widens`` is set. Only a
  mean is scaled, and it is divided again on the GPU, so that its shards may take one hop.
- If a machine lacks ranks (attendance.py), its others skip both levels. They add their tensors to
  the result of the remaining machines in a second sum.
- A node that joins such a job without NCCL sends the same shards, but sums them with Gloo on the
  host. Its tensors may be on any device.
"""

from __future__ import annotations

import weakref
from contextlib import suppress
from enum import IntEnum
from typing import TYPE_CHECKING

import torch

from gradsum.errors import GradsumError
from gradsum.worker.calls.backward_calls import backward_calls
from gradsum.worker.calls.chunked_sums import ChunkedSums
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.one_hop import OneHop
from gradsum.worker.compat.autograd import will_accumulate
from gradsum.worker.data_parallel.hierarchical.attendance import Attendance, Gaps
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.hierarchical.sum_in_flight import SumInFlight
from gradsum.worker.data_parallel.hierarchical.two_level_sums import (
    TwoLevelSums,
    divide,
)
from gradsum.worker.data_parallel.hierarchical.unseen_groups import UnseenGroups
from gradsum.worker.data_parallel.slow_paths import explain_blocking

if TYPE_CHECKING:
    from torch.nn.parallel import DistributedDataParallel

    from gradsum.worker.compat.c10d import Store


class Order(IntEnum):
    """How the start of a series' sums is ordered against the other collectives of a pass."""

    FIXED = 0
    FIXED_IF_ALONE = 1  # it may vary by rank, but any other collective would be noticed
    VARYING = 2


class GpuSums(TwoLevelSums):
    """The series of a model whose backward passes may have other collectives, or lack ranks.

    Args:
        attendance: Counts the ranks of each pass, under ``local=auto``. None for ``local=group``.
        uses_gloo: Whether this machine's ranks sum on the host instead of with NCCL.

    Attributes:
        order: If it may vary beside another collective, ``collect`` launches all of NCCL's calls.
        widens: Whether the next 16-bit sums are added in float32, as with ``local=group``.
        has_collected: Whether a pass has ended, and so has shown the other collectives in it.
    """

    def __init__(
        self,
        client: Client,
        ranks: MachineRanks,
        device: torch.device,
        store: Store | None,
        route: str,
        attendance: Attendance | None,
        *,
        uses_gloo: bool = False,
        one_hop: OneHop | None = None,
    ) -> None:
        super().__init__(client, ranks, device, store, route, one_hop)
        self.waits = True
        self.order = Order.FIXED
        self.widens = False
        self.has_collected = False
        self._avoids_copies = True
        self._divides_once = attendance is None
        if uses_gloo:
            self._machine_device = torch.device("cpu")
        self._uses_gloo = uses_gloo
        self._whole = ChunkedSums(client)
        self._attendance = attendance
        self._is_whole = True  # whether all ranks of this machine take part in this pass
        self._gaps: Gaps | None = None  # of this pass
        self._expected: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        self._unseen = UnseenGroups()

    def expect_pass(self, model: DistributedDataParallel) -> None:
        """Record a forward pass, so that a first other collective can postpone its sums."""
        if self.order is Order.FIXED_IF_ALONE and model.require_backward_grad_sync:
            self._expected.add(model)
            backward_calls.expected.add(self)
            self._unseen.begin_forward(model.process_group)

    def postpone_pass(self) -> None:
        """Release the ranks of this machine that wait for this one to start its first sum."""
        if self._attendance is None or not self.has_collected or self._begun:
            return
        # In a pass of another model, the other ranks might never answer.
        parameters = (p for model in self._expected for p in model.parameters() if p.requires_grad)
        if any(map(will_accumulate, parameters)):
            with suppress(GradsumError):  # its session may have ended since the forward pass
                self._attendance.postpone_pass()

    def _admit(self, pending: SumInFlight) -> None:
        pending.is_widened = self.widens or self._attendance is None
        if self._decide_launch():
            self._launch(pending)

    def _decide_launch(self) -> bool:
        """Return whether the newest sum launches NCCL's calls at once. The first one may block."""
        is_first = len(self._begun) == 1
        if self.order is Order.FIXED:
            return self._begin_pass() if is_first else self._begun[-2].is_launched
        if self.order is Order.VARYING or self._uses_gloo:  # Gloo would block beside unseen calls
            return False
        self._unseen.check_bucket(is_first=is_first)
        if not self.has_collected:  # the first pass shows whether it is alone
            return False
        if not is_first and not self._begun[-2].is_launched:
            return False
        if self._attendance is None:  # the ranks have no way to agree
            return not (backward_calls.were_made or self._unseen.exist)
        has_other_calls = backward_calls.were_made or self._unseen.are_used
        if not is_first:
            with self._watch_neighbors():
                return self._attendance.confirm_bucket(self._limit, objects=has_other_calls)
        if has_other_calls:
            self._attendance.postpone_pass()  # for the ranks that are not in those groups
            return False
        return self._begin_pass(may_give_up=self._unseen.exist)

    def _begin_pass(self, *, may_give_up: bool = False) -> bool:
        """Wait for this machine's ranks, and return False if one of them has postponed the pass."""
        if self._attendance is None:
            return True
        with self._watch_neighbors():
            is_whole = self._attendance.begin_pass(self._limit, may_give_up=may_give_up)
        self._is_whole = bool(is_whole)
        return is_whole is not None

    def _launch(self, pending: SumInFlight) -> None:
        pending.is_launched = True
        if self._is_whole:
            self._reduce_and_push(pending)
        elif pending.shard_spec is not None:
            pending.sent = self._chunks.skip_sum(pending.shard_spec, pending.priority)

    def last_bucket_started(self) -> None:
        """Do nothing: ``collect`` blocks, and must follow the other collectives of the pass."""

    def collect(self, *, last_first: bool = False) -> None:
        if self._begun and self._failure is None:
            try:
                self._end_pass()
            except Exception as error:
                self._fail_sum(self._begun[0], error)
        super().collect(last_first=last_first)

    def _end_pass(self) -> None:
        """Launch the sums that have been postponed, and find the machines that lack ranks."""
        has_begun = self._begun[0].is_launched
        if self.has_collected and not has_begun:
            reason = "with find_unused_parameters or static_graph they follow its other collectives"
            explain_blocking(self._client, reason)
        self.has_collected = True
        if len(self._expected) == 1:  # of several models, another may still have its pass to come
            self._expected.clear()
        if self.order is Order.FIXED_IF_ALONE:
            self._unseen.check_pass()
        while not has_begun:  # each rank postpones once at most
            has_begun = self._begin_pass()
        for pending in self._begun:
            if not pending.is_launched:
                self._launch(pending)
        if self._attendance is not None:
            self._gaps = self._attendance.end_pass(self._limit)

    def _wait_for_shard(self, pending: SumInFlight, timeout: float | None = None) -> None:
        if pending.sent is not None or self._attendance is None:  # or it has seen all ranks
            super()._wait_for_shard(pending, timeout)

    def _fill_buffer(self, pending: SumInFlight) -> None:
        if self._gaps is None:
            super()._fill_buffer(pending)
        else:
            self._fill_gaps(pending, self._gaps)

    def _fill_gaps(self, pending: SumInFlight, gaps: Gaps) -> None:
        """Add the tensors of the machines that lack ranks to the sum of the others."""
        flat = pending.flat
        shard = self._find_shard(flat.numel(), is_padded=False)
        with torch.inference_mode():
            if not self._is_whole:
                divide(flat, gaps.members if pending.average else 1.0)
            elif gaps.is_first:
                flat[: shard.start].zero_()
                flat[shard.stop :].zero_()
            else:
                flat.zero_()
        total = self._whole.sum_in_place(
            flat, pending.spec, average=False, priority=pending.priority
        )
        total.handle.wait(self._limit)
        total.finish()

    def abort(self, error: GradsumError) -> None:
        super().abort(error)
        self._whole.abort(error)
