"""Builds the plan of all pipelines from the user's arguments and a cost model."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from numbers import Integral
from typing import Any, NamedTuple

from gradsum.errors import UsageError
from gradsum.ranges import format_bytes
from gradsum.worker.model_parallel.pipeline.grouping import GROUPINGS
from gradsum.worker.model_parallel.pipeline.partition import (
    Costs,
    Layout,
    Memory,
    check_memory,
    format_blocks,
    partition,
)


@dataclass(frozen=True)
class PipelinePlan:
    """The assignment of blocks to ranks. ``str()`` shows the cut, memory and bubble.

    Attributes:
        pipelines: Each pipeline's ranks in stage order, and its block boundaries.
        costs: The cost model, from which ``build_plan`` can partition again without measuring.
    """

    pipelines: tuple[Layout, ...]
    costs: Costs = field(repr=False)

    @property
    def cut(self) -> list[list[int]]:
        """The ``cut`` argument that reproduces this plan."""
        return [list(layout.boundaries[1:-1]) for layout in self.pipelines]

    @property
    def stages(self) -> list[list[int]]:
        """The ``stages`` argument that reproduces this plan."""
        return [list(layout.ranks) for layout in self.pipelines]

    @property
    def shares(self) -> tuple[float, ...]:
        """The fractions of the global batch that balance the pipelines; equal if not measured."""
        costs = self.costs
        rates = [1 / costs.estimate_interval(p) if costs.measured else 1 for p in self.pipelines]
        return tuple(rate / sum(rates) for rate in rates)

    @property
    def bubbles(self) -> tuple[float, ...]:
        """The estimated fraction of time that each pipeline's devices are idle."""
        bubbles = []
        for index, layout in enumerate(self.pipelines):
            costs = self.get_costs(index)
            busy = sum(costs.estimate_seconds(layout)) / len(layout.ranks)
            bubbles.append(max(0.0, 1 - busy / costs.estimate_interval(layout)))
        return tuple(bubbles)

    @property
    def microbatches(self) -> tuple[int, ...]:
        """The number of micro-batches for which each pipeline was planned."""
        return tuple(self.get_costs(index).microbatches for index in range(len(self.pipelines)))

    def get_costs(self, pipeline: int) -> Costs:
        """Return the costs of one pipeline's step."""
        return self.costs

    def __str__(self) -> str:
        lines = []
        for index, (share, bubble) in enumerate(zip(self.shares, self.bubbles, strict=True)):
            heading = f"pipeline {index}: batch share {share:.0%}, bubble {bubble:.0%}"
            lines.append(heading + self._format_sizes(index))
            lines += self._format_stages(self.pipelines[index], self.get_costs(index))
        if self.costs.measured:
            lines.append(f"To reuse this plan, pass {self._format_arguments()}.")
        else:
            lines.append("Times were not measured: the bubble assumes equal blocks and devices.")
        return "\n".join(lines)

    def _format_arguments(self) -> str:
        return f"stages={self.stages}, cut={self.cut}"

    def _format_sizes(self, pipeline: int) -> str:
        return ""

    def _format_stages(self, layout: Layout, costs: Costs) -> list[str]:
        needs, seconds = costs.estimate_memory(layout), costs.estimate_seconds(layout)
        rows = [["stage", "rank", "device", "cut", "time", *Memory._fields, "memory", "limit"]]
        for stage, rank in enumerate(layout.ranks):
            device, need = self.costs.devices[rank], needs[stage]
            blocks = format_blocks(*layout.boundaries[stage : stage + 2])
            time = f"{seconds[stage] * 1e3:.1f} ms" if self.costs.measured else ""
            sizes = [format_bytes(n) if n else "" for n in (*need, sum(need), device.memory)]
            rows.append([str(stage), str(rank), device.name, blocks, time, *sizes])
        columns = [
            [cell.rjust(max(map(len, column)) + 2) for cell in column]
            for column in zip(*rows, strict=True)
            if any(column[1:])
        ]
        return ["".join(row) for row in zip(*columns, strict=True)]


class Request(NamedTuple):
    """Each pipeline's number of stages, and its ranks and boundaries if the user gave them."""

    sizes: list[int]
    ranks: list[list[int]] | None = None
    boundaries: list[tuple[int, ...]] | None = None
    grouping: str = "node"

    @property
    def needs_timings(self) -> bool:
        """Whether the plan depends on the speed of the devices."""
        balances = self.grouping == "hybrid" and not self.ranks and len(self.sizes) > 1
        return sum(self.sizes) > 1 and (balances or not self.boundaries)


def build_plan(costs: Costs, request: Request) -> PipelinePlan:
    """Group the ranks and cut each pipeline. Raise UsageError if a stage does not fit."""
    layouts = []
    groups = request.ranks or GROUPINGS[request.grouping](costs.devices, request.sizes)
    for index, ranks in enumerate(groups):
        if request.boundaries:
            layout = Layout(tuple(ranks), request.boundaries[index])
        else:
            layout = partition(costs, ranks, reorder=not request.ranks)
        check_memory(costs, layout, index)
        layouts.append(layout)
    return PipelinePlan(tuple(layouts), costs)


def parse_request(stages: Any, cut: Any, grouping: str, size: int, num_blocks: int) -> Request:
    """Validate the arguments of ``Pipeline`` for a job of ``size`` ranks."""
    if grouping not in list(GROUPINGS):
        raise UsageError(f"unknown grouping {grouping!r}", hint=f"use one of {list(GROUPINGS)}")
    cut = [cut] if _has_depth(cut, 0) else cut
    if not (cut is None or _has_depth(cut, 1) or _has_depth(cut, 2)):
        raise UsageError(f"cut must be a list of block indices, or one per pipeline, not {cut!r}")
    if stages is None and cut is not None:
        stages = len(cut) + 1 if _has_depth(cut, 1) else [len(starts) + 1 for starts in cut]
    sizes, ranks = _parse_stages(size if stages is None else stages, size)
    if max(sizes) > num_blocks:
        raise UsageError(
            f"stage {num_blocks} of pipeline {sizes.index(max(sizes))} would be empty: there are "
            f"{max(sizes)} stages, but the model has {num_blocks} blocks",
            hint="use fewer stages, or select a longer list of modules with blocks=",
        )
    boundaries = None if cut is None else _parse_cut(cut, sizes, num_blocks)
    return Request(sizes, ranks, boundaries, grouping)


def _parse_stages(stages: Any, size: int) -> tuple[list[int], list[list[int]] | None]:
    ranks, sizes = None, []
    if _has_depth(stages, 0) and stages > 0:
        sizes = [int(stages)] * -(-size // stages)
    elif _has_depth(stages, 1):
        sizes = list(map(int, stages))
    elif _has_depth(stages, 2):
        ranks = [list(map(int, pipeline)) for pipeline in stages]
        sizes = list(map(len, ranks))
    hint = (
        "pass a divisor of the number of ranks, each pipeline's number of stages as in [2, 1], "
        "or each pipeline's ranks as in [[0, 2], [1]]"
    )
    if min(sizes, default=0) < 1:
        raise UsageError(f"stages={stages!r} is invalid", hint=hint)
    misfit, free = f"stages={stages!r} does not fit {size} ranks", set(range(size))
    for index, count in enumerate(sizes):
        for stage in range(count):
            rank = ranks[index][stage] if ranks else size - len(free)
            if rank not in free:
                problem = f"stage {stage} of pipeline {index} has no rank of its own"
                raise UsageError(f"{misfit}: {problem}", hint=hint)
            free.remove(rank)
    if free:
        raise UsageError(f"{misfit}: rank {min(free)} has no stage", hint=hint)
    return sizes, ranks


def _parse_cut(cut: Any, sizes: list[int], num_blocks: int) -> list[tuple[int, ...]]:
    cuts = [cut] * len(sizes) if _has_depth(cut, 1) else cut
    hint = (
        f"list the first block of each stage after the first, increasing from 1 to "
        f"{num_blocks - 1}, or pass one such list per pipeline"
    )
    if (counts := [len(starts) + 1 for starts in cuts]) != sizes:
        raise UsageError(f"cut={cut!r} gives pipelines of {counts} stages, not {sizes}", hint=hint)
    layouts = [(0, *map(int, starts), num_blocks) for starts in cuts]
    for index, boundaries in enumerate(layouts):
        for stage, (start, stop) in enumerate(itertools.pairwise(boundaries)):
            if start >= stop:
                problem = f"leaves stage {stage} of pipeline {index} without blocks"
                raise UsageError(f"cut={cut!r} {problem}", hint=hint)
    return layouts


def _has_depth(value: Any, depth: int) -> bool:
    """Return whether ``value`` consists of integers in ``depth`` levels of lists."""
    if depth == 0:
        return isinstance(value, Integral) and not isinstance(value, bool)
    return isinstance(value, list | tuple | range) and all(_has_depth(v, depth - 1) for v in value)
