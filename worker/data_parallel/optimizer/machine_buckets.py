"""Buckets: gradients that the ranks of a machine sum as one tensor.

A bucket ends with a presence flag for each of its gradients: 1 if this rank has it, else 0. The sum
of these flags tells whether any rank has it (V5).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import torch

from gradsum.errors import UsageError
from gradsum.proto.dtypes import numbers_of
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Prepare, Sum
from gradsum.worker.data_parallel.hierarchical.sum_in_flight import SumInFlight
from gradsum.worker.data_parallel.hierarchical.two_level_sums import (
    TwoLevelSums,
    begin_sum,
)
from gradsum.worker.data_parallel.optimizer.parameters import Tracked
from gradsum.worker.protocol.transfers import Outcome, Ready
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.flat_buffer import (
    FlatBuffer,
    FlatLayout,
)
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.wire_bytes import SUMMABLE

BUCKET_BYTES: Final = 25 << 20
"""The size at which a bucket is closed; the same default as in DistributedDataParallel."""


class MachineBucket(NamedTuple):
    """The layout of a bucket of gradients that have one dtype and are sent as type ``wire``."""

    name: str
    dtype: torch.dtype
    wire: str
    parameters: tuple[int, ...]
    """The index of each parameter in registration order."""
    layout: FlatLayout
    padding: int = 0
    """The zeros behind the presence flags."""

    @property
    def length(self) -> int:
        """The number of elements, with the presence flags."""
        return self.layout.numel + len(self.parameters) + self.padding

    @property
    def spec(self) -> TensorSpec:
        """The bucket as one tensor, if it is not compressed."""
        return TensorSpec(
            self.name, SUMMABLE[self.dtype].table, self.wire, (self.length,), Policy()
        )


def assign_buckets(
    tracked: Iterable[tuple[int, Tracked]], group: str, first: int
) -> list[MachineBucket]:
    """Assign parameters to buckets in reverse registration order, as backward reaches them.

    Args:
        tracked: The parameters with their indices. The order may differ between ranks; keys do not.
        group: The name of the optimizer.
        first: The index of the first new bucket.
    """
    rows = _fill_rows(sorted(tracked, key=lambda pair: -pair[1].key))
    return [_bucket(f"{group}/bucket {first + n}", row) for n, row in enumerate(rows)]


def assign_in_order(
    tracked: Sequence[tuple[int, Tracked]], group: str, first: int, unit: int
) -> list[MachineBucket]:
    """Like ``assign_buckets``, for parameters in the order in which backward completes them.

    Each length is a multiple of ``unit``. It is part of the name, since the order may change.
    """
    places = {index: place for place, (index, _) in enumerate(tracked)}
    rows = sorted(_fill_rows(tracked), key=lambda row: places[row[-1][0]])
    buckets = []
    for number, row in enumerate(rows, first):
        bucket = _bucket("", row)
        bucket = bucket._replace(padding=-bucket.length % unit)
        name = f"{group}/bucket {number} ({bucket.length} {bucket.wire})"
        buckets.append(bucket._replace(name=name))
    return buckets


def _fill_rows(tracked: Iterable[tuple[int, Tracked]]) -> list[list[tuple[int, Tracked]]]:
    kinds: dict[tuple[torch.dtype, str], list[list[tuple[int, Tracked]]]] = {}
    rows: list[list[tuple[int, Tracked]]] = []
    for index, member in tracked:
        kind = kinds.setdefault((member.parameter.dtype, member.spec.wire), [])
        if not kind or sum(other.parameter.nbytes for _, other in kind[-1]) >= BUCKET_BYTES:
            kind.append([])
            rows.append(kind[-1])
        kind[-1].append((index, member))
    return rows


def _bucket(name: str, row: list[tuple[int, Tracked]]) -> MachineBucket:
    indices = tuple(index for index, _ in row)
    layout = FlatLayout([member.parameter.shape for _, member in row])
    tracked = row[0][1]
    return MachineBucket(name, tracked.parameter.dtype, tracked.spec.wire, indices, layout)


class BucketRound:
    """The reduction of one gradient bucket in one optimizer step."""

    def __init__(self, bucket: MachineBucket) -> None:
        self.bucket = bucket
        self.gradients: dict[int, torch.Tensor] = {}
        """This rank's gradients by the index of their parameter."""
        self.sum: Sum | None = None
        self.counts: SumInFlight | None = None
        """The sum of the presence flags, if sent separately so that they are not compressed."""
        self._computed: list[tuple[Lanes, Ready, torch.Tensor]] = []
        self._counts: list[float] = []

    @property
    def complete(self) -> bool:
        """Whether this rank has all gradients of the bucket."""
        return len(self.gradients) == len(self.bucket.parameters)

    def add_gradient(self, parameter: int, gradient: torch.Tensor) -> None:
        """Add a gradient to the bucket. Its kernels may still be running on the current stream."""
        self.gradients[parameter] = gradient
        lanes = devices.lanes_of(gradient.device)
        if lanes is not None:
            self._computed.append((lanes, lanes.record_event(), gradient))

    def pack(self, allocate: Callable[[int, torch.dtype], torch.Tensor]) -> torch.Tensor:
        """Return a new buffer with the gradients and their flags. Missing ones count as zeros."""
        bucket = self.bucket
        end = bucket.layout.numel + len(bucket.parameters)
        for lanes, computed, gradient in self._computed:
            lanes.wait_event(computed, gradient)
        with torch.no_grad():  # copy no values from the host, which would synchronize
            flat = allocate(bucket.length, bucket.dtype)
            flat[bucket.layout.numel : end].fill_(1)
            if bucket.padding:
                flat[end:].zero_()
            FlatBuffer(bucket.layout, flat).pack(
                {
                    i: self.gradients[p]
                    for i, p in enumerate(bucket.parameters)
                    if p in self.gradients
                }
            )
            for position, parameter in enumerate(bucket.parameters):
                if parameter not in self.gradients:
                    flat[bucket.layout.numel + position].zero_()
        return flat

    def begin_whole(
        self, client: Client, device: torch.device, *, average: bool, priority: int
    ) -> None:
        """Pack the bucket, and send it without a sum within the machine."""
        with torch.inference_mode(False):  # other threads write to it
            flat = self.pack(lambda length, dtype: torch.empty(length, dtype=dtype, device=device))
        self.sum = begin_sum(None, client, flat, self.bucket.spec, priority, average=average)

    def begin(
        self,
        sums: TwoLevelSums,
        *,
        average: bool,
        priority: int,
        prepare: Prepare | None = None,
        flat: torch.Tensor | None = None,
    ) -> None:
        """Start the reduction of the bucket, which is packed unless ``flat`` is given."""
        bucket = self.bucket
        length = bucket.length
        if flat is None:
            flat = self.pack(sums.allocate_padded)
        if numbers_of(bucket.wire) > 1:
            counts = sums.allocate_padded(len(bucket.parameters), torch.float32)
            counts[: len(bucket.parameters)].copy_(flat[bucket.layout.numel : length])
            length = bucket.layout.numel
            flat = sums.truncate(flat, length)
            self.counts = sums.begin(
                counts,
                len(bucket.parameters),
                f"{bucket.name} counts",
                average=average,
                priority=priority,
                wire="float32",
            )
        pending = sums.begin(
            flat,
            length,
            bucket.name,
            average=average,
            priority=priority,
            wire=bucket.wire,
            prepare=prepare,
        )
        self.sum = Sum(flat, pending, pending)

    def is_present(self, position: int) -> bool:
        """Return whether any rank computed the gradient at ``position``. The sum must be done."""
        if not self._counts and self.counts is not None:
            self._counts = self.counts.finish().tolist()
        elif not self._counts and self.sum is not None:
            self._counts = self.sum.finish()[self.bucket.layout.numel :].tolist()
        return self._counts[position] > 0


class GradientInBucket:
    """The handle and the result of one gradient in a bucket's pending reduction."""

    __slots__ = ("_position", "_round", "_target", "name")

    def __init__(
        self,
        name: str,
        round_: BucketRound,
        position: int,
        target: torch.Tensor | Callable[[], torch.Tensor],
    ) -> None:
        """Create the handle of the gradient at ``position`` in the bucket.

        ``target`` is the tensor that receives the mean, or a function that creates it.
        """
        self.name = name
        self._round = round_
        self._position = position
        self._target = target

    def _sum(self) -> Sum:
        if self._round.sum is None:
            raise UsageError(
                f"the gradient of {self.name!r} was requested before its bucket was sent",
                tensor=self.name,
                hint="call optimizer.synchronize() or step()",
            )
        return self._round.sum

    def done(self) -> bool:
        """Return whether ``wait`` would return or raise without blocking."""
        started = self._round.sum
        counts = self._round.counts
        return started is not None and started.handle.done() and (counts is None or counts.done())

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until the mean has arrived, or it is known that no rank has the gradient."""
        outcome = self._sum().handle.wait(timeout)
        if self._round.counts is not None:
            self._round.counts.wait(timeout)
        parameter = self._round.bucket.parameters[self._position]
        present = parameter in self._round.gradients or self._round.is_present(self._position)
        return outcome._replace(present=present)

    def add_done_callback(self, call: Callable[[], None]) -> None:
        """Register a callback to run when the reduction completes or fails."""
        counts = self._round.counts
        self._sum().handle.add_done_callback(
            call if counts is None else lambda: counts.add_done_callback(call)
        )

    def finish(self) -> torch.Tensor:
        """Copy the mean from the bucket to the gradient and return it. Call it after ``wait``."""
        mean = self._round.bucket.layout.view(self._sum().finish(), self._position)
        target = self._target if isinstance(self._target, torch.Tensor) else self._target()
        with torch.inference_mode():  # not a change by the user (V4)
            target.copy_(mean)
        return target
