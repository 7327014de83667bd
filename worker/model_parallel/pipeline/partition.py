"""Finds the cut of a pipeline whose slowest stage is fastest, within each device's memory.

The modules before the blocks count as part of the first block, and those after them as part of the
last. Times and activation sizes are those of one micro-batch.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradsum.errors import UsageError
from gradsum.ranges import format_bytes

_MAX_SUBSETS: Final = 1024
"""Limits the search over device orders to 10 distinct devices, or more if some are identical."""

_Table = NDArray[np.float64]
"""A value for each range of blocks, indexed by ``[start, stop]``."""


class Weight(NamedTuple):
    """The sizes of a parameter or buffer, and the blocks that use it."""

    blocks: tuple[int, ...]
    nbytes: int
    gradient_bytes: int = 0
    state_bytes: int = 0


class Device(NamedTuple):
    """A rank's device.

    Attributes:
        host: The lowest rank on the same machine.
        memory: The bytes that its stage may use.
        seconds: Each block's forward and backward time; infinite if it ran out of memory.
        batch_scale: The size of its micro-batches relative to those that the costs describe.
    """

    name: str
    host: int
    memory: int
    seconds: tuple[float, ...]
    batch_scale: float = 1.0


class Layout(NamedTuple):
    """A pipeline, in which ``ranks[i]`` has the blocks from ``boundaries[i]`` to the next one."""

    ranks: tuple[int, ...]
    boundaries: tuple[int, ...]


class Memory(NamedTuple):
    """A stage's estimated memory in bytes."""

    weights: int
    gradients: int
    optimizer: int
    stashed: int
    activations: int


@dataclass(frozen=True)
class Costs:
    """The time and memory model of a job's pipelines.

    Attributes:
        devices: The device of each rank.
        weights: The model's tensors. Tied weights are one entry.
        activation_bytes: The bytes that each block saves for its backward pass.
        output_bytes: The bytes that cross a cut after each block.
        seconds_per_byte: The cost of a transfer within a machine, and between machines.
        microbatches: The number of micro-batches in a step.
        flushes: Whether the pipeline drains after each step, rather than running waves.
        stashed_copies: The additional copies of the trainable weights that waves keep.
        measured: Whether the times were measured. If not, all blocks have the same time.
    """

    devices: tuple[Device, ...]
    weights: tuple[Weight, ...]
    activation_bytes: tuple[int, ...]
    output_bytes: tuple[int, ...]
    seconds_per_byte: tuple[float, float] = (0.0, 0.0)
    microbatches: int = 1
    flushes: bool = True
    stashed_copies: float = 0
    measured: bool = True

    @property
    def num_blocks(self) -> int:
        """The number of blocks in the model."""
        return len(self.output_bytes)

    def estimate_memory(self, layout: Layout) -> list[Memory]:
        """Return the memory of each stage."""
        needs = []
        for stage, span in enumerate(itertools.pairwise(layout.boundaries)):
            tables = self.tabulate_memory(layout.ranks[stage], stage, len(layout.ranks))
            needs.append(Memory(*(int(table[span]) for table in tables)))
        return needs

    def estimate_seconds(self, layout: Layout) -> list[float]:
        """Return each stage's time for one micro-batch, including transfers."""
        hosts = [None, *(self.devices[rank].host for rank in layout.ranks), None]
        return [
            float(self.tabulate_seconds(layout.ranks[i], hosts[i], hosts[i + 2])[span])
            for i, span in enumerate(itertools.pairwise(layout.boundaries))
        ]

    def estimate_interval(self, layout: Layout) -> float:
        """Return a pipeline's average time per micro-batch, including its bubble."""
        seconds = self.estimate_seconds(layout)
        if not self.flushes:
            return max(*seconds, sum(seconds) / self.microbatches)
        return (sum(seconds) + (self.microbatches - 1) * max(seconds)) / self.microbatches

    def tabulate_memory(self, rank: int, stage: int, stages: int) -> _Table:
        """Return a table for each field of Memory."""
        weights, gradients, state, activations = self._sizes
        if self.flushes:
            live = min(stages - stage, self.microbatches)
        else:
            live = 1 + compute_depth(stage, stages, self.microbatches)
        activations = np.ceil(activations * live * self.devices[rank].batch_scale)
        return np.stack([weights, gradients, state, self.stashed_copies * gradients, activations])

    def tabulate_seconds(self, rank: int, before: int | None, after: int | None) -> _Table:
        """Return the times of a stage whose neighbors are on the hosts ``before`` and ``after``."""
        device = self.devices[rank]
        table, crossing = _sum_ranges(device.seconds), np.array([0, *self.output_bytes])
        if before is not None:
            table += crossing[:, None] * self.seconds_per_byte[before != device.host]
        if after is not None:
            table += crossing * self.seconds_per_byte[after != device.host]
        return table

    @functools.cached_property
    def _sizes(self) -> _Table:
        sizes = np.zeros((4, self.num_blocks + 1, self.num_blocks + 1))
        for weight in self.weights:
            # A range counts a weight once, at the first of its blocks that uses it.
            for previous, block in itertools.pairwise([-1, *sorted(weight.blocks)]):
                sizes[:3, previous + 1 : block + 1, block + 1 :] += np.reshape(
                    weight[1:], (3, 1, 1)
                )
        sizes[3] = _sum_ranges(self.activation_bytes)
        return sizes


def compute_depth(stage: int, stages: int, in_flight: int) -> int:
    """Return the number of ticks between a stage's forward and backward pass of a minibatch."""
    later = stages - 1 - stage
    if in_flight <= stages:  # stages of equal depth take turns, so make these groups equal
        return later * in_flight // stages
    return later * (in_flight - 1) // max(stages - 1, 1)


def partition(costs: Costs, ranks: Sequence[int], reorder: bool = True) -> Layout:
    """Return the layout that minimizes the time of the slowest stage.

    If none fits in memory, return the one that comes closest, for ``check_memory`` to report.

    Args:
        costs: The cost model, with at least as many blocks as there are ranks.
        ranks: The pipeline's ranks. Their order is kept unless another is faster.
        reorder: Whether to search the orders of the ranks.
    """
    seconds = functools.cache(costs.tabulate_seconds)

    @functools.cache
    def usage(rank: int, depth: int) -> _Table:
        tables = costs.tabulate_memory(rank, len(ranks) - depth, len(ranks))
        return np.asarray(tables.sum(0) / costs.devices[rank].memory)

    def cost(rank: int, depth: int, before: int | None, after: int | None) -> _Table:
        return np.where(usage(rank, depth) <= 1, seconds(rank, before, after), np.inf)

    orders = [tuple(ranks)]
    counts = Counter(costs.devices[rank] for rank in ranks).values()
    if reorder and math.prod(count + 1 for count in counts) > _MAX_SUBSETS:
        orders.append(tuple(sorted(ranks, key=lambda rank: -costs.devices[rank].memory)))
        reorder = False
    slowest, layout = min(_minimize_maximum(costs, order, reorder, cost) for order in orders)
    if math.isinf(slowest):
        _, layout = _minimize_maximum(costs, orders[-1], reorder, lambda r, d, *_: usage(r, d))
    return layout


def _minimize_maximum(
    costs: Costs,
    ranks: tuple[int, ...],
    reorder: bool,
    cost: Callable[[int, int, int | None, int | None], _Table],
) -> tuple[float, Layout]:
    """Minimize the largest stage cost by dynamic programming over the remaining devices.

    ``cost`` takes a rank, the number of stages from it to the end, and its neighbors' hosts.
    """
    devices, end = costs.devices, costs.num_blocks
    is_empty = np.tri(end + 1, dtype=bool)

    @functools.cache
    def list_choices(rest: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return ``rest`` with each distinct device moved to the front."""
        kinds = [devices[rank] for rank in rest]
        firsts = sorted({kinds.index(kind) for kind in kinds}) if reorder else [0]
        return [(rest[i], *rest[:i], *rest[i + 1 :]) for i in firsts]

    @functools.cache
    def solve(rest: tuple[int, ...], before: int | None) -> tuple[_Table, NDArray[np.intp]]:
        """Return, for each first block of ``rest[0]``, the optimum and its (choice, stop) index."""
        rank, tables = rest[0], []
        if len(rest) == 1:
            tables.append(np.where(np.arange(end + 1) == end, cost(rank, 1, before, None), np.inf))
        else:
            for choice in list_choices(rest[1:]):
                own = cost(rank, len(rest), before, devices[choice[0]].host)
                tables.append(np.maximum(own, solve(choice, devices[rank].host)[0]))
        table = np.hstack([np.where(is_empty, np.inf, option) for option in tables])
        return table.min(1), table.argmin(1)

    rest = min(list_choices(ranks), key=lambda choice: float(solve(choice, None)[0][0]))
    optimum = float(solve(rest, None)[0][0])
    order, boundaries, before = [rest[0]], [0], None
    while len(rest) > 1:
        index, stop = divmod(int(solve(rest, before)[1][boundaries[-1]]), end + 1)
        before, rest = devices[rest[0]].host, list_choices(rest[1:])[index]
        order.append(rest[0])
        boundaries.append(stop)
    return optimum, Layout(tuple(order), (*boundaries, end))


def check_memory(costs: Costs, layout: Layout, pipeline: int) -> None:
    """Raise UsageError, naming the stage, if a layout does not fit its devices."""
    needs, seconds = costs.estimate_memory(layout), costs.estimate_seconds(layout)
    limits = [costs.devices[rank].memory for rank in layout.ranks]
    usage = [sum(need) / limit for need, limit in zip(needs, limits, strict=True)]
    hint = "use more stages, smaller micro-batches, another cut or grouping, or a larger memory="
    if max(usage) > 1:
        stage = usage.index(max(usage))
        parts = ", ".join(f"{k} {format_bytes(v)}" for k, v in needs[stage]._asdict().items() if v)
        need, limit = format_bytes(sum(needs[stage])), format_bytes(limits[stage])
        problem = f"has {limit} of memory, but needs {need} ({parts})"
    elif math.inf in seconds:
        stage, problem = seconds.index(math.inf), "has too little memory"
    else:
        return
    rank, blocks = layout.ranks[stage], format_blocks(*layout.boundaries[stage : stage + 2])
    message = f"stage {stage} of pipeline {pipeline} (rank {rank}) {problem} for {blocks}"
    alone = [costs.tabulate_memory(r, 0, 1).sum(0).diagonal(1) for r in layout.ranks]
    if len(oversized := np.flatnonzero((np.transpose(alone) > limits).all(1))):
        least = format_bytes(int(min(sizes[oversized[0]] for sizes in alone)))
        message = f"block {oversized[0]} fits no device: {message}; that block alone needs {least}"
        hint = (
            "use smaller micro-batches, an optimizer with less state, or a larger memory=; the "
            "first and last block include the modules before and after the blocks"
        )
    raise UsageError(message, peer=f"rank {rank}", hint=hint)


def format_blocks(start: int, stop: int) -> str:
    """Format a range, as in "blocks 0-3"."""
    return f"block {start}" if stop == start + 1 else f"blocks {start}-{stop - 1}"


def _sum_ranges(values: Sequence[float]) -> _Table:
    rows = np.tile(np.array([0, *values], np.float64), (len(values) + 1, 1))
    return np.cumsum(np.triu(rows, 1), axis=1)
