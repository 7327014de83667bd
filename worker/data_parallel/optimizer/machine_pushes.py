"""Pushes gradients in buckets where the ranks of a machine sum them first.

These are the rules with ``local=group``. gpu_pushes.py has those of the default.

- Buckets begin in one order on all ranks, whatever the order in which hooks fire. A bucket begins
  early if this rank has all gradients of it and of those before it, else at the end of the window.
- The highest-priority buckets, which begin last, are collected first. On GPUs the step waits for
  all buckets, so they are sent and collected in the order in which they begin. Each is then
  uploaded and gathered while the next ones are on the link.
- With ``cross_barrier`` and the setting ``nonblocking``, the step does not wait on GPUs either.
  Buckets are then sent and collected in the forward order that the machine's first rank has
  observed. A rank that must wait in some step keeps that order, so ranks need not agree on waiting.
- Parameters that are frozen when they are registered, and dtypes that machines do not sum, are
  pushed by each rank. So a frozen parameter costs no bytes. Split parameters are also pushed by
  each holder.
- A bucket is skipped while all its parameters are frozen by AutoFreeze.
- One bucketed parameter may be a *clock*, which is ABSENT under its own name in every window. Its
  version tells the number of the window to a new node, or to a rank that returns from ``join()``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence, Sized
from functools import partial
from typing import Final, NamedTuple

import torch

from gradsum.errors import GradsumError, UsageError
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.data_parallel.compression_state import CompressionState
from gradsum.worker.data_parallel.hierarchical.two_level_sums import TwoLevelSums
from gradsum.worker.data_parallel.optimizer.gradient_pushes import Pushes
from gradsum.worker.data_parallel.optimizer.machine_buckets import (
    BucketRound,
    GradientInBucket,
    MachineBucket,
    assign_buckets,
)
from gradsum.worker.data_parallel.optimizer.own_gradient import OwnGradient
from gradsum.worker.data_parallel.optimizer.parameters import TensorRound, Tracked
from gradsum.worker.data_parallel.optimizer.window import WindowEnd
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors.coder import Coder
from gradsum.worker.tensors.sinks import Discard

_ON_GPUS: Final = "GRADSUM_LOCAL=group on GPUs"


class _Slot(NamedTuple):
    """Where a gradient lies: the number of its bucket, and its position in it."""

    bucket: int
    position: int


class BucketPushes(Pushes, ABC):
    """Pushes a step's gradients in buckets, or singly if they are not eligible."""

    def __init__(
        self,
        session: Session,
        tracked: Sequence[Tracked],
        overlapping: Sized,
        average: bool,
        compression: CompressionState,
    ) -> None:
        super().__init__(session, tracked, overlapping, average, compression)
        self._has_clock = session.elastic
        self._clock: Tracked | None = None
        self._buckets: list[MachineBucket] = []
        self._positions: dict[int, _Slot] = {}  # by the index of a parameter
        self._rounds: list[BucketRound] = []
        self._begun = 0

    @abstractmethod
    def _in_bucket(self, parameter: torch.Tensor) -> bool:
        """Return whether a parameter that is being registered gets a bucket."""

    @abstractmethod
    def _is_skipped(self, number: int) -> bool:
        """Return whether no rank sends a bucket in the window that is closing."""

    @abstractmethod
    def _begin_complete(self, version: int) -> None:
        """Start reducing buckets in order, at most up to the first one with a missing gradient."""

    @abstractmethod
    def _begin_rest(self) -> None:
        """Start the remaining reductions, and schedule the all-gathers of all buckets."""

    def registered(self, parameter: torch.Tensor, spec: TensorSpec) -> TensorSpec:
        """Return the spec under which to register a parameter.

        A bucketed parameter is registered only so that ranks can compare it. Its spec has zero
        elements, so servers reserve no memory for it.
        """
        if not self._in_bucket(parameter):
            return spec
        return spec._replace(shape=(0, *spec.shape), policy=Policy())

    def _add_buckets(self, buckets: list[MachineBucket]) -> None:
        if buckets and self._clock is None:
            self._clock = self._tracked[buckets[0].parameters[0]]
        for bucket in buckets:
            for position, index in enumerate(bucket.parameters):
                self._positions[index] = _Slot(len(self._buckets), position)
            self._buckets.append(bucket)
            self._rounds.append(BucketRound(bucket))

    def push(self, index: int, version: int) -> None:
        if index not in self._positions:
            super().push(index, version)
            return
        grad = self._tracked[index].dense_grad()
        if self._tracked[index].coder is not None:
            self._compression.keep_local(self._tracked[index].parameter, grad)
        self._rounds[self._positions[index].bucket].add_gradient(index, grad)
        self._enter(index, self._watch(self._tracked[index], grad), wanted=True)
        if not self._overlapping:  # otherwise another optimizer may be the one that steps
            self._begin_complete(version)

    def _declare_absent(self, end: WindowEnd, *, wanted: bool) -> None:
        """End the window. This rank contributes nothing for gradients that it did not compute."""
        self._declare_singles_absent(end, wanted=wanted)
        skipped = set(filter(self._is_skipped, range(len(self._buckets))))
        for index in end.absent:
            if index in self._positions and self._positions[index].bucket not in skipped:
                self._enter(index, None, wanted=wanted)
        self._begin_rest()
        self._renew_rounds()

    def _declare_singles_absent(self, end: WindowEnd, *, wanted: bool) -> None:
        """End the window for the clock, and for the gradients that have no bucket."""
        alone = [index for index in end.absent if index not in self._positions]
        super()._declare_absent(end._replace(absent=alone), wanted=wanted)
        if self._has_clock and self._clock is not None:
            self._session.submit(self._clock.key, end.version, None, Discard())

    def _renew_rounds(self) -> None:
        self._begun = 0
        self._rounds = [BucketRound(bucket) for bucket in self._buckets]

    def _enter(self, index: int, own: OwnGradient | None, *, wanted: bool) -> None:
        """Track a bucketed gradient as pending.

        ``own`` is None if this rank did not compute it.
        """
        tracked = self._tracked[index]
        number, position = self._positions[index]
        target = tracked.empty_grad if own is None or self._overlapping else own.grad
        part = GradientInBucket(tracked.spec.name, self._rounds[number], position, target)
        priority = self._priorities.get(index, index)
        self._open_rounds.append(
            TensorRound(tracked, part, part if wanted else None, own, priority)
        )


class GroupPushes(BucketPushes):
    """Pushes the buckets of ``local=group``, whose ranks take part in every sum."""

    def __init__(
        self,
        session: Session,
        tracked: Sequence[Tracked],
        overlapping: Sized,
        average: bool,
        compression: CompressionState,
        sums: TwoLevelSums,
        *,
        cross_barrier: bool = False,
    ) -> None:
        super().__init__(session, tracked, overlapping, average, compression)
        self.waits = sums.waits or compression.stateful  # a commit must follow the encoding
        self._sums = sums
        self._frozen: set[int] = set()
        self._places: dict[int, int] | None = None  # bucket -> its place among the all-gathers
        self._is_nonblocking = sums.waits and sums.ranks.nonblocking and not sums.ranks.has_group
        if cross_barrier and self._is_nonblocking and not compression.stateful:
            sums.claim_process()

    def find_barrier(self) -> str | None:
        sums = self._sums
        if self._compression.stateful:
            return "+ef or +nesterov with GRADSUM_LOCAL=group"
        if not sums.waits or sums.postpones:
            return None
        if sums.claim is not None:
            return f"{_ON_GPUS} beside {sums.claim.rival}, also with --nonblocking"
        if torch.distributed.is_initialized() or sums.ranks.has_group:
            return f"{_ON_GPUS} beside a process group, also with --nonblocking"
        return f"{_ON_GPUS}; pass --nonblocking to all launchers, or set GRADSUM_NONBLOCKING=1"

    def confirm_sums(self) -> None:
        self._sums.confirm_gathers()

    def _in_bucket(self, parameter: torch.Tensor) -> bool:
        return parameter.requires_grad and self._sums.supports(parameter)

    def grow(self, count: int, group: str) -> None:
        """Assign the ``count`` most recently registered parameters to new buckets."""
        first = len(self._tracked) - count
        fresh = [
            (index, tracked)
            for index, tracked in enumerate(self._tracked[first:], first)
            if tracked.holders is None and self._in_bucket(tracked.parameter)
        ]
        self._add_buckets(assign_buckets(fresh, group, len(self._buckets)))

    def mark_frozen(self, indices: set[int]) -> None:
        self._frozen |= indices

    def _is_skipped(self, number: int) -> bool:
        return all(
            index in self._frozen and not self._tracked[index].parameter.requires_grad
            for index in self._buckets[number].parameters
        )

    def _begin_rest(self) -> None:
        try:
            while self._begun < len(self._rounds):
                self._begin()
        except GradsumError:
            raise
        except Exception as error:
            raise self._sums.fail(reduction_error(error, self._session.rank)) from error
        self._sums.collect(last_first=not self._sums.waits)

    def _begin_complete(self, version: int) -> None:
        try:
            while self._begun < len(self._rounds) and self._rounds[self._begun].complete:
                self._begin()
        except torch.OutOfMemoryError:
            pass  # retried after the backward pass has freed memory

    def _begin(self) -> None:
        round_ = self._rounds[self._begun]
        if self._sums.waits:
            priority = self._find_place(self._begun)
        else:
            priority = self._find_urgency(self._begun)
        prepare = partial(self._prepare_coder, round_.bucket)
        if not self._is_skipped(self._begun):
            round_.begin(self._sums, average=self._average, priority=priority, prepare=prepare)
        self._begun += 1

    def _find_urgency(self, number: int) -> int:
        """Return the priority of a bucket's most urgent gradient on this rank."""
        return min(self._priorities.get(index, index) for index in self._buckets[number].parameters)

    def _find_place(self, number: int) -> int:
        """Return a bucket's place among the all-gathers, which is equal on a machine's ranks.

        The first call follows the first forward pass. Buckets that are added later come last.
        """
        if not self._is_nonblocking:
            return number
        if self._places is None:
            order = list(range(len(self._buckets)))
            if self._sums.postpones:
                order.sort(key=self._find_urgency)
            order = self._sums.agree_on_order(order)
            self._places = {bucket: place for place, bucket in enumerate(order)}
        return self._places.get(number, number)

    def _prepare_coder(self, bucket: MachineBucket, coder: Coder, first: int) -> None:
        """Set up the encoder for this rank's shard of a bucket, starting at element ``first``."""
        segments, layout = [], bucket.layout
        for index, offset, shape in zip(
            bucket.parameters, layout.offsets, layout.shapes, strict=True
        ):
            elements = slice(max(offset - first, 0), max(offset + shape.numel() - first, 0))
            segments.append(self._tracked[index].segment._replace(elements=elements))
        name = f"{bucket.name.partition('/')[2]}/{self._sums.local_rank}"
        self._compression.prepare_push(name, coder, segments)


def reduction_error(error: Exception, rank: int) -> UsageError:
    """Build the error for a rank that cannot start a reduction that its local peers wait for."""
    return UsageError(
        f"rank {rank} cannot take part in the reduction on its machine: {error}",
        hint="if out of memory, use a smaller batch; or set GRADSUM_LOCAL=relay for all workers, "
        "which needs no extra device memory",
    )
