"""The costs of micro-batches of any size, for pipelines with different shares of a batch.

Sizes are in *units*, the smallest parts of the global batch. A unit is usually one sample.
"""

from __future__ import annotations

import bisect
import math
import statistics
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from gradsum.worker.model_parallel.pipeline.partition import Costs, Layout

_MOST_FIXED: Final = 0.8
"""Limits the fixed part of a measured time, since larger micro-batches saturate any device."""

_MICROBATCH_SECONDS: Final = 0.0005  # a stage's own work for a micro-batch, apart from its blocks
_TIE: Final = 1.01  # fewer micro-batches are preferred within this factor of the best time


@dataclass(frozen=True)
class ScalableCosts:
    """Times and activations that grow linearly with the size of a micro-batch.

    Attributes:
        unit: The costs of a micro-batch of one unit.
        time_growth: For each device, the fraction of that time which a further unit adds.
        activation_growth: For each block, the bytes that a further unit adds.
    """

    unit: Costs
    time_growth: tuple[float, ...]
    activation_growth: tuple[int, ...]

    def resize(self, size: int, microbatches: int) -> Costs:
        """Return the costs of a step with this many micro-batches of ``size`` units."""
        further = size - 1
        devices = tuple(
            device._replace(seconds=tuple(s * (1 + growth * further) for s in device.seconds))
            for device, growth in zip(self.unit.devices, self.time_growth, strict=True)
        )
        activations = zip(self.unit.activation_bytes, self.activation_growth, strict=True)
        return replace(
            self.unit,
            devices=devices,
            activation_bytes=tuple(first + growth * further for first, growth in activations),
            output_bytes=tuple(nbytes * size for nbytes in self.unit.output_bytes),
            microbatches=microbatches,
        )


def fit_costs(small: Costs, large: Costs, size: int) -> ScalableCosts:
    """Return the line through the costs of one unit, and those of ``size`` units."""
    if size == 1:
        return ScalableCosts(large, (1.0,) * len(large.devices), large.activation_bytes)
    devices = []
    time_growth = []
    for own, device in zip(small.devices, large.devices, strict=True):
        if math.inf in device.seconds:  # only the larger micro-batch may have run out of memory
            devices.append(own)
            time_growth.append(1.0)
            continue
        pairs = zip(small.devices, large.devices, strict=True)
        equals = [sum(one.seconds) for one, many in pairs if many.seconds == device.seconds]
        ratio = statistics.median_low(equals) / (sum(device.seconds) or 1)
        fixed = min(max((ratio * size - 1) / (size - 1), 0.0), _MOST_FIXED)
        per_unit = (1 - fixed) / size
        devices.append(own._replace(seconds=tuple(s * (fixed + per_unit) for s in device.seconds)))
        time_growth.append(per_unit / (fixed + per_unit))
    activations = zip(small.activation_bytes, large.activation_bytes, strict=True)
    growth = tuple(math.ceil(max(many - one, 0) / (size - 1)) for one, many in activations)
    unit = replace(small, devices=tuple(devices), seconds_per_byte=large.seconds_per_byte)
    return ScalableCosts(unit, tuple(time_growth), growth)


class Step(NamedTuple):
    """A pipeline's best number of micro-batches, and its time, which is infinite if none fits."""

    seconds: float
    microbatches: int


class _Stage(NamedTuple):
    seconds: float
    seconds_growth: float
    activations: int
    activation_growth: int
    room: int  # the bytes that are left for activations


class StepModel:
    """Estimates the step of one layout for any share of the batch.

    Args:
        one: The costs of a single micro-batch of one unit.
        two: The same for two units.
        most: The largest allowed number of micro-batches.
        is_ready_made: Whether each unit must be a micro-batch of its own.
    """

    def __init__(
        self, layout: Layout, one: Costs, two: Costs, most: int, is_ready_made: bool
    ) -> None:
        self.layout = layout
        self._most = most
        self._is_ready_made = is_ready_made
        self._stages = []
        seconds = zip(one.estimate_seconds(layout), two.estimate_seconds(layout), strict=True)
        needs = zip(one.estimate_memory(layout), two.estimate_memory(layout), strict=True)
        for rank, (first, both), (need, larger) in zip(layout.ranks, seconds, needs, strict=True):
            stage = _Stage(
                seconds=first + _MICROBATCH_SECONDS,
                seconds_growth=both - first if math.isfinite(first) else 0.0,
                activations=need.activations,
                activation_growth=larger.activations - need.activations + 1,  # both are rounded
                room=one.devices[rank].memory - sum(need) + need.activations,
            )
            self._stages.append(stage)

    def estimate_step(self, units: int) -> Step:
        """Return the fastest step on ``units`` that fits in memory."""
        counts = self._list_counts(units)
        steps = [Step(self._estimate_seconds(units, count), count) for count in counts]
        best = min(steps).seconds
        if math.isinf(best):
            return steps[-1]
        return next(step for step in steps if step.seconds <= best * _TIE)

    def find_capacity(self, most: int) -> int:
        """Return the most units, up to ``most``, for which a step fits in memory."""

        def is_too_large(units: int) -> bool:
            return math.isinf(self.estimate_step(units).seconds)

        if not is_too_large(most):
            return most
        return bisect.bisect_left(range(1, most), True, key=is_too_large)

    def _list_counts(self, units: int) -> list[int]:
        if self._is_ready_made:
            return [units]
        limit = min(units, self._most)
        counts = [1]
        while counts[-1] < limit:
            counts.append(min(math.ceil(counts[-1] * 1.2), limit))
        return counts

    def _estimate_seconds(self, units: int, count: int) -> float:
        further = math.ceil(units / count) - 1
        for index, stage in enumerate(self._stages):
            live = min(len(self._stages) - index, count)
            if live * (stage.activations + stage.activation_growth * further) > stage.room:
                return math.inf
        times = [s.seconds + s.seconds_growth * (units / count - 1) for s in self._stages]
        if math.inf in times:
            return math.inf
        return sum(times) + (count - 1) * max(times)
