"""Buckets: gradients that the ranks of a machine sum as one tensor.

A bucket ends with a number for each of its gradients: 1 if this rank has it, else 0. The sum of
these numbers tells whether any rank has it (V5).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import torch

from gradsum.errors import UsageError
from gradsum.proto.dtypes import numbers_of
from gradsum.worker.protocol.rounds import Outcome, Ready
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.flat_buffer import (
    FlatBuffer,
    FlatLayout,
)
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.training.hierarchical.two_level_sums import Prepare, SumInFlight, TwoLevelSums
from gradsum.worker.training.optimizer.parameters import Tracked

BUCKET_BYTES: Final = 25 << 20
"""A bucket is full with this size, which is also the default of torch's DistributedDataParallel."""


class MachineBucket(NamedTuple):
    """The gradients of some parameters of one dtype. wire: the type in which they are sent."""

    name: str
    dtype: torch.dtype
    wire: str
    parameters: tuple[int, ...]
    """The index of each parameter in registration order."""
    layout: FlatLayout


def assign_buckets(
    tracked: Iterable[tuple[int, Tracked]], group: str, first: int
) -> list[MachineBucket]:
    """Deal parameters to buckets, the last registered first, as backward passes reach them.

    Ranks may hold parameters in different orders, but give them the same keys. group: the name of
    the optimizer. first: the number of the first bucket.
    """
    kinds: dict[tuple[torch.dtype, str], list[list[tuple[int, Tracked]]]] = {}
    rows: list[list[tuple[int, Tracked]]] = []
    for index, each in sorted(tracked, key=lambda pair: -pair[1].key):
        kind = kinds.setdefault((each.parameter.dtype, each.spec.wire), [])
        if not kind or sum(other.parameter.nbytes for _, other in kind[-1]) >= BUCKET_BYTES:
            kind.append([])
            rows.append(kind[-1])
        kind[-1].append((index, each))
    return [_bucket(f"{group}/bucket {first + n}", row) for n, row in enumerate(rows)]


def _bucket(name: str, row: list[tuple[int, Tracked]]) -> MachineBucket:
    indices = tuple(index for index, _ in row)
    layout = FlatLayout([each.parameter.shape for _, each in row])
    tracked = row[0][1]
    return MachineBucket(name, tracked.parameter.dtype, tracked.spec.wire, indices, layout)


class BucketRound:
    """One bucket in one window."""

    def __init__(self, bucket: MachineBucket) -> None:
        self.bucket = bucket
        self.given: dict[int, torch.Tensor] = {}
        """This rank's gradients by the index of their parameter."""
        self.sum: SumInFlight | None = None
        self.counts: SumInFlight | None = None
        """Of the numbers that say who has gradients, if they travel alone."""
        self._computed: list[tuple[Lanes, Ready, torch.Tensor]] = []
        self._counts: list[float] = []

    @property
    def complete(self) -> bool:
        """Whether this rank has all gradients of the bucket."""
        return len(self.given) == len(self.bucket.parameters)

    def give(self, parameter: int, gradient: torch.Tensor) -> None:
        """This rank has a gradient, which the device may still compute on the current stream."""
        self.given[parameter] = gradient
        lanes = devices.lanes_of(gradient.device)
        if lanes is not None:
            self._computed.append((lanes, lanes.record_event(), gradient))

    def begin(
        self, sums: TwoLevelSums, *, average: bool, priority: int, prepare: Prepare | None = None
    ) -> None:
        """Start the sum. Gradients that were not given are zeros."""
        bucket = self.bucket
        together = numbers_of(bucket.wire) == 1
        length = bucket.layout.numel + len(bucket.parameters)
        for lanes, computed, gradient in self._computed:
            lanes.wait_event(computed, gradient)
        with torch.no_grad():  # and without values from the host, for which it would have to wait
            whole = sums.blank(length, bucket.dtype)
            whole[bucket.layout.numel : length].fill_(1)
            FlatBuffer(bucket.layout, whole).pack(
                {i: self.given[p] for i, p in enumerate(bucket.parameters) if p in self.given}
            )
            for place, parameter in enumerate(bucket.parameters):
                if parameter not in self.given:
                    whole[bucket.layout.numel + place].zero_()
        if not together:
            counts = sums.blank(len(bucket.parameters), torch.float32)
            counts[: len(bucket.parameters)].copy_(whole[bucket.layout.numel : length])
            length = bucket.layout.numel
            whole = sums.cut(whole, length)
            self.counts = sums.begin(
                counts,
                len(bucket.parameters),
                f"{bucket.name} counts",
                average=average,
                priority=priority,
                wire="float32",
            )
        self.sum = sums.begin(
            whole,
            length,
            bucket.name,
            average=average,
            priority=priority,
            wire=bucket.wire,
            prepare=prepare,
        )

    def anybody(self, place: int) -> bool:
        """After the sum is there: whether any rank has the gradient at this place."""
        if not self._counts and self.counts is not None:
            self._counts = self.counts.finish().tolist()
        elif not self._counts and self.sum is not None:
            self._counts = self.sum.finish()[self.bucket.layout.numel :].tolist()
        return self._counts[place] > 0


class GradientInBucket:
    """One gradient's part in a round of its bucket: the handle and the sink of a Round."""

    __slots__ = ("_place", "_round", "_target", "name")

    def __init__(
        self,
        name: str,
        round_: BucketRound,
        place: int,
        target: torch.Tensor | Callable[[], torch.Tensor],
    ) -> None:
        """place: in the bucket. target: what the mean is written to, or a function that creates
        it."""
        self.name = name
        self._round = round_
        self._place = place
        self._target = target

    def _sum(self) -> SumInFlight:
        if self._round.sum is None:
            raise UsageError(
                f"the gradient of {self.name!r} is awaited before the end of its window",
                tensor=self.name,
                hint="call optimizer.synchronize() or step()",
            )
        return self._round.sum

    def done(self) -> bool:
        """Whether ``wait`` would return, or raise, at once."""
        parts = (self._round.sum, self._round.counts or self._round.sum)
        return all(part is not None and part.done() for part in parts)

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until the mean is there, or it is known that no rank has the gradient."""
        outcome = self._sum().wait(timeout)
        if self._round.counts is not None:
            self._round.counts.wait(timeout)
        parameter = self._round.bucket.parameters[self._place]
        present = parameter in self._round.given or self._round.anybody(self._place)
        return outcome._replace(present=present)

    def tell(self, call: Callable[[], None]) -> None:
        """Run ``call()`` as soon as ``wait`` would return at once."""
        counts = self._round.counts
        self._sum().tell(call if counts is None else lambda: counts.tell(call))

    def finish(self) -> torch.Tensor:
        """After ``wait``: the gradient, which holds the mean."""
        mean = self._round.bucket.layout.view(self._sum().finish(), self._place)
        target = self._target if isinstance(self._target, torch.Tensor) else self._target()
        with torch.inference_mode():  # not a change by the user (V4)
            target.copy_(mean)
        return target
