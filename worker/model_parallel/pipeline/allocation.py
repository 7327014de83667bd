"""Chooses the pipelines of a job and their shares of the batch, like HetPipe's virtual workers.

A grouping is worth the sum of its pipelines' throughputs. The search starts from groupings in which
the largest devices train alone and the others form equal pipelines. It then moves devices between
pipelines for as long as that gains.
"""

from __future__ import annotations

import functools
import heapq
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from gradsum.errors import UsageError
from gradsum.ranges import format_bytes
from gradsum.worker.model_parallel.pipeline.grouping import (
    compute_speed,
    group_by_node,
    group_equally,
)
from gradsum.worker.model_parallel.pipeline.partition import Layout, check_memory, partition
from gradsum.worker.model_parallel.pipeline.scaling import ScalableCosts, StepModel

type _Group = tuple[int, ...]

_MOST_CUTS: Final = 600  # the search ends after cutting the model for so many distinct groups
_MOST_TRIALS: Final = 50_000  # or after so many changes of a grouping
_MOST_REORDERED: Final = 3  # longer pipelines are ordered by memory until they have been chosen
_GAIN: Final = 1.01  # a change must beat the noise of the measurements
_EFFICIENT: Final = 0.97  # pipelines that use this much of their devices are not changed


class Allocation(NamedTuple):
    """Each pipeline's layout, its units of the global batch, and its number of micro-batches."""

    layouts: list[Layout]
    units: list[int]
    microbatches: list[int]


class _Candidate(NamedTuple):
    """A pipeline with its units per second, and the most units that it has memory for."""

    throughput: float
    capacity: int
    model: StepModel


class Allocator:
    """Searches the groupings of a job's devices.

    Args:
        units: The size of the global batch, which is at least the number of devices.
        most: The largest allowed number of micro-batches.
        is_ready_made: Whether each unit must be a micro-batch of its own.
    """

    def __init__(self, costs: ScalableCosts, units: int, most: int, is_ready_made: bool) -> None:
        self._resize = functools.cache(costs.resize)
        self._devices = costs.unit.devices
        self._num_blocks = costs.unit.num_blocks
        self._units = units
        self._most = most
        self._is_ready_made = is_ready_made
        size = 1 if is_ready_made else units // len(self._devices)
        sized = self._resize(size, 1).devices
        self._speeds = [size * compute_speed(device) / self._num_blocks for device in sized]
        kinds = [
            (device._replace(name="", host=0), growth)
            for device, growth in zip(self._devices, costs.time_growth, strict=True)
        ]
        self._kinds = [kinds.index(kind) for kind in kinds]
        self._candidates: dict[tuple[tuple[int, int], ...], _Candidate] = {}
        self._trials = 0

    def allocate(self) -> Allocation:
        """Return the best allocation that was found. Raise UsageError if none fits in memory."""
        starts = sorted(self._list_starts(), key=self._add_throughputs, reverse=True)
        if not starts:
            raise self._explain_shortage()
        groups = max(map(self._improve, starts[:3]), key=self._add_throughputs)
        models = [self._choose_layout(group, True).model for group in sorted(groups, key=min)]
        shares = _divide_batch(models, self._units)
        counts = [m.estimate_step(n).microbatches for m, n in zip(models, shares, strict=True)]
        return Allocation([model.layout for model in models], shares, counts)

    # -- one pipeline -------------------------------------------------------------------------

    def _order_ranks(self, group: Sequence[int]) -> list[int]:
        """Order by machine and by memory, since early stages keep more activations."""
        devices = self._devices
        return sorted(group, key=lambda r: (devices[r].host, -devices[r].memory, self._kinds[r]))

    def _estimate_throughput(self, group: _Group) -> float:
        """Return the units per second of a pipeline, or 0 if the model does not fit it."""
        return 0.0 if len(group) > self._num_blocks else self._get_candidate(group).throughput

    def _get_candidate(self, group: _Group) -> _Candidate:
        """Return the pipeline of a group, or of an earlier one with equal devices."""
        ranks = self._order_ranks(group)
        hosts = [self._devices[rank].host for rank in ranks]
        key = tuple((self._kinds[r], hosts.index(self._devices[r].host)) for r in ranks)
        if key not in self._candidates:
            reorder = len(group) <= _MOST_REORDERED or len(group) == len(self._devices)
            self._candidates[key] = self._choose_layout(group, reorder)
        return self._candidates[key]

    def _choose_layout(self, group: _Group, reorder: bool) -> _Candidate:
        """Return a group's fastest pipeline, for a share that matches its speed."""
        ranks = self._order_ranks(group)
        share = sum(self._speeds[rank] for rank in ranks) / (sum(self._speeds) or 1)
        units = max(round(self._units * share), 1)
        live = min(len(ranks), self._most)
        sizes = {1}
        if len(ranks) > 1 and not self._is_ready_made:
            for count in (live, min(4 * live, self._most)):
                sizes.add(1 << int(math.log2(max(units / count, 1))))
        options = []
        for size, is_reordered in itertools.product(sorted(sizes), sorted({False, reorder})):
            layout = partition(self._resize(size, live), ranks, is_reordered)
            one = self._resize(1, 1)
            model = StepModel(layout, one, self._resize(2, 1), self._most, self._is_ready_made)
            capacity = model.find_capacity(self._units)
            fitting = min(units, capacity)
            throughput = fitting / model.estimate_step(max(fitting, 1)).seconds
            # A pipeline that has no room for its share is idle for the rest of the step.
            options.append(_Candidate(throughput * fitting / units, capacity, model))
        return max(options, key=lambda option: option.throughput)

    # -- groupings ----------------------------------------------------------------------------

    def _add_throughputs(self, groups: Sequence[_Group]) -> float:
        """Return the throughput of several pipelines, or 0 if the model does not fit one."""
        throughputs = [self._estimate_throughput(group) for group in groups]
        return sum(throughputs) if all(throughputs) else 0.0

    def _holds_batch(self, groups: Sequence[_Group]) -> bool:
        """Return whether all pipelines fit the model, and together the global batch."""
        if not self._add_throughputs(groups):
            return False
        return sum(self._get_candidate(group).capacity for group in groups) >= self._units

    def _list_starts(self) -> list[list[_Group]]:
        """Return groupings that fit, with several numbers of devices that train alone."""
        everyone = range(len(self._devices))
        alone = [rank for rank in everyone if self._estimate_throughput((rank,))]
        alone.sort(key=lambda rank: (-self._devices[rank].memory, -self._speeds[rank]))
        starts = []
        for count in sorted({len(alone), max(len(alone) - 1, 0), len(alone) // 2, 0}):
            singles: list[_Group] = [(rank,) for rank in alone[:count]]
            rest = sorted(set(everyone) - set(alone[:count]))
            if not rest and self._holds_batch(singles):
                starts.append(singles)
            starts += self._split_evenly(rest, singles)
        return starts

    def _split_evenly(self, ranks: list[int], others: list[_Group]) -> Iterator[list[_Group]]:
        """Yield groupings that fit, with the three largest numbers of equally long pipelines."""
        devices = [self._devices[rank]._replace(name="") for rank in ranks]
        counts = {len(ranks) // stages for stages in range(1, len(ranks) + 1)}
        fitting = set()
        for count in sorted(counts, reverse=True):
            sizes = _list_sizes(len(ranks), count)
            for policy in (group_by_node, group_equally):
                groups = [tuple(ranks[i] for i in group) for group in policy(devices, sizes)]
                if self._holds_batch(others + groups):
                    fitting.add(count)
                    yield others + groups
            if len(fitting) == 3:
                return

    def _improve(self, groups: list[_Group]) -> list[_Group]:
        while better := self._find_better(groups):
            groups = better
        return groups

    def _find_better(self, groups: list[_Group]) -> list[_Group] | None:
        """Return a faster grouping in which one or two pipelines have changed."""
        for group in filter(self._is_wasteful, groups):
            for other in [(), *groups]:
                if other == group:
                    continue
                old = [group, other] if other else [group]
                needed = self._add_throughputs(old) * _GAIN
                for new in _list_regroupings(group, other):
                    self._trials += 1
                    if len(self._candidates) >= _MOST_CUTS or self._trials > _MOST_TRIALS:
                        return None
                    if self._add_throughputs(new) > needed:
                        better = [each for each in groups if each not in old] + new
                        if self._holds_batch(better):
                            return better
        return None

    def _is_wasteful(self, group: _Group) -> bool:
        return self._estimate_throughput(group) < _EFFICIENT * sum(self._speeds[r] for r in group)

    def _explain_shortage(self) -> UsageError:
        """Return the error for the longest pipelines, which need the least memory."""
        size = len(self._devices)
        count = math.ceil(size / self._num_blocks)
        sizes = _list_sizes(size, count)
        text = "stages='auto' finds no layout that fits in memory"
        smallest = math.ceil(self._units / count / self._most)
        for index, ranks in enumerate(group_equally(self._devices, sizes)):
            costs = self._resize(
                1 if self._is_ready_made else smallest, min(len(ranks), self._most)
            )
            layout = partition(costs, ranks)
            try:
                check_memory(costs, layout, index)
            except UsageError as error:
                pairs = zip(layout.ranks, costs.estimate_memory(layout), strict=True)
                missing = {rank: sum(need) - costs.devices[rank].memory for rank, need in pairs}
                lacks = [f"{format_bytes(n)} on rank {r}" for r, n in missing.items() if n > 0]
                if lacks:
                    text += f". The closest one lacks {', '.join(lacks)}"
                return UsageError(f"{text}: {error}")
        return UsageError(text, hint="add devices, or pass the pipelines as stages=")


def _list_sizes(devices: int, pipelines: int) -> list[int]:
    """Return numbers of stages that differ by at most one."""
    return [len(range(first, devices, pipelines)) for first in range(pipelines)]


def _list_regroupings(first: _Group, second: _Group) -> Iterator[list[_Group]]:
    """Yield both groups as one, and after moving or swapping a device. ``second`` may be empty."""
    if second:
        yield [first + second]
    for given, taken in itertools.product([None, *first], [None, *second]):
        left = tuple(rank for rank in (*first, taken) if rank is not None and rank != given)
        right = tuple(rank for rank in (*second, given) if rank is not None and rank != taken)
        if left and right and left != first:
            yield [left, right]


def _divide_batch(models: Sequence[StepModel], units: int) -> list[int]:
    """Give each pipeline one unit, and each further one to the pipeline that then ends first."""
    shares = [1] * len(models)
    queue = [(model.estimate_step(2).seconds, 2, index) for index, model in enumerate(models)]
    heapq.heapify(queue)
    for _ in range(units - len(models)):
        _, share, index = heapq.heappop(queue)
        shares[index] = share
        heapq.heappush(queue, (models[index].estimate_step(share + 1).seconds, share + 1, index))
    return shares
