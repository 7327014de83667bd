"""Plans pipelines with different shares of a global batch: ``stages="auto"`` and ``shares=``."""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass, field
from numbers import Real
from typing import Any, Final, NamedTuple

from gradsum.errors import UsageError
from gradsum.integers import require_int
from gradsum.worker.model_parallel.pipeline.allocation import Allocation, Allocator
from gradsum.worker.model_parallel.pipeline.grouping import GROUPINGS
from gradsum.worker.model_parallel.pipeline.partition import Costs, Layout, check_memory, partition
from gradsum.worker.model_parallel.pipeline.plan import PipelinePlan, Request
from gradsum.worker.model_parallel.pipeline.scaling import ScalableCosts

_UNITS_PER_RANK: Final = 256  # larger batches are divided in units of several samples
_PROBE_SECONDS: Final = 5.0  # limits a timed pass through the model
_PROBE_MEMORY: Final = 1 / 4  # limits its activations, as a fraction of the smallest device


class _Default(int):
    """A default value that can be told from the same number in a call."""


DEFAULT_MICROBATCHES: Final = _Default(4)


@dataclass(frozen=True)
class SizedPlan(PipelinePlan):
    """A plan that prescribes each pipeline's share of the batch and its micro-batches.

    Attributes:
        parts: Numbers to which the shares are proportional.
        sized_costs: The costs of each pipeline's step.
    """

    parts: tuple[float, ...]
    sized_costs: tuple[Costs, ...] = field(repr=False)

    @property
    def shares(self) -> tuple[float, ...]:
        """The fraction of the global batch that each pipeline takes."""
        return tuple(part / sum(self.parts) for part in self.parts)

    def get_costs(self, pipeline: int) -> Costs:
        """Return the costs of one pipeline's step."""
        return self.sized_costs[pipeline]

    def _format_arguments(self) -> str:
        sizes = f"shares={list(self.parts)}, microbatches={list(self.microbatches)}"
        return f"{super()._format_arguments()}, {sizes}"

    def _format_sizes(self, pipeline: int) -> str:
        return f", micro-batches {self.microbatches[pipeline]}"


class Sizing(NamedTuple):
    """The arguments of a ``Pipeline`` whose example is the global batch.

    Attributes:
        shares: The given shares, or None for ``stages="auto"``.
        microbatches: Each pipeline's number. For ``stages="auto"``, the one limit for all.
        is_ready_made: Whether the example is ``Microbatches``.
    """

    shares: tuple[float, ...] | None
    microbatches: tuple[int, ...]
    is_ready_made: bool

    @property
    def name(self) -> str:
        """The argument that has asked for shares."""
        return "stages='auto'" if self.shares is None else "shares="

    def count_units(self, size: int, ranks: int, needs_pairs: bool) -> int:
        """Return the number of units in an example of ``size`` samples or micro-batches.

        Args:
            needs_pairs: Whether a micro-batch needs two samples.
        """
        # A limit on the micro-batches is the remedy for a model that fails on a single sample.
        if self.shares is None:
            prefers_pairs = self.microbatches[0] != sys.maxsize and size >= 2 * ranks
        else:
            prefers_pairs = sum(self.shares) == size // 2  # as in the plan that these repeat
        least = 2 if needs_pairs or prefers_pairs else 1
        units = size if self.is_ready_made else min(size // least, _UNITS_PER_RANK * ranks)
        needed = ranks if self.shares is None else len(self.shares)
        if units < needed:
            raise UsageError(
                f"with {self.name}, example is the global batch of all pipelines. It must split "
                f"into at least {needed} micro-batches, but splits into {max(units, 1)}",
                hint="pass the whole batch of a step; as Microbatches, if its rows are no samples",
            )
        return units

    def choose_probe_size(self, costs: Costs, units: int) -> int:
        """Return the units of the second micro-batch to measure, given the costs of one unit."""
        if self.is_ready_made:
            return 1
        memory = _PROBE_MEMORY * min(device.memory for device in costs.devices)
        nbytes = max(costs.activation_bytes) + sum(costs.output_bytes)
        size = min(units / len(costs.devices), memory / max(nbytes, 1))
        if costs.measured:
            slowest = max(sum(device.seconds) for device in costs.devices)
            size = min(size, _PROBE_SECONDS / max(slowest, 1e-9))
        return max(int(size), min(units, 2))

    def allocate(self, costs: ScalableCosts, units: int) -> list[Any]:
        """Choose the pipelines, and return the fields of an ``Allocation`` as plain lists."""
        found = Allocator(costs, units, self.microbatches[0], self.is_ready_made).allocate()
        return [list(map(tuple, found.layouts)), found.units, found.microbatches]

    def build_plan(self, costs: ScalableCosts, units: int, request: Request) -> SizedPlan:
        """Return the plan for the given shares. Raise UsageError if a stage does not fit."""
        shares = self.shares or ()
        if len(shares) != len(request.sizes):
            raise UsageError(
                f"shares= has {len(shares)} entries for {len(request.sizes)} pipelines",
                hint="pass one share for each pipeline",
            )
        groups = request.ranks or GROUPINGS[request.grouping](costs.unit.devices, request.sizes)
        layouts = []
        sized = []
        for index, ranks in enumerate(groups):
            own = math.ceil(units * shares[index] / sum(shares))
            count = own if self.is_ready_made else self.microbatches[index]
            sized.append(costs.resize(math.ceil(own / count), count))
            if request.boundaries:
                layouts.append(Layout(tuple(ranks), request.boundaries[index]))
            else:
                layouts.append(partition(sized[index], ranks, reorder=not request.ranks))
            check_memory(sized[index], layouts[index], index)
        return SizedPlan(tuple(layouts), costs.unit, shares, tuple(sized))

    def adopt_allocation(self, costs: ScalableCosts, units: int, fields: list[Any]) -> SizedPlan:
        """Return the plan for the result of ``allocate``."""
        found = Allocation(*fields)
        ranks = [list(group) for group, _ in found.layouts]
        boundaries = [tuple(bounds) for _, bounds in found.layouts]
        chosen = self._replace(shares=tuple(found.units), microbatches=tuple(found.microbatches))
        return chosen.build_plan(costs, units, Request(list(map(len, ranks)), ranks, boundaries))


def parse_sizing(
    stages: Any, shares: Any, microbatches: Any, is_ready_made: bool, **others: bool
) -> Sizing | None:
    """Return the arguments that ask for shares, or None if there are none.

    Args:
        others: Whether ``cut``, ``grouping`` and ``in_flight`` were given.
    """
    if isinstance(stages, str) and stages == "auto":
        for name, is_given in {**others, "shares": shares is not None}.items():
            if is_given:
                raise UsageError(f"stages='auto' cannot be combined with {name}=", hint="omit it")
        if microbatches is DEFAULT_MICROBATCHES or microbatches == "auto":
            return Sizing(None, (sys.maxsize,), is_ready_made)
        return Sizing(None, (require_int(microbatches, "microbatches", 1),), is_ready_made)
    if shares is None:
        return None
    if others["in_flight"] or microbatches == "auto":
        name = "in_flight=" if others["in_flight"] else "microbatches='auto'"
        raise UsageError(f"shares= cannot be combined with {name}", hint="omit one of them")
    if not (isinstance(shares, list | tuple) and shares and all(map(_is_positive, shares))):
        raise UsageError(f"shares must be a list of positive numbers, got {shares!r:.300}")
    if not isinstance(microbatches, list | tuple):
        microbatches = [microbatches] * len(shares)
    if len(microbatches) != len(shares):
        raise UsageError(
            f"microbatches= has {len(microbatches)} entries, but shares= has {len(shares)}",
            hint="pass one number, or one for each pipeline",
        )
    counts = tuple(int(require_int(count, "microbatches", 1)) for count in microbatches)
    return Sizing(tuple(shares), counts, is_ready_made)


def _is_positive(value: Any) -> bool:
    return isinstance(value, Real) and 0 < float(value) < math.inf
