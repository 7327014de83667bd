"""The parts of a row: the jobs that it compares, and how its figure is computed from them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

from benchmarks.harness.results import list_peers
from benchmarks.harness.spec import Spec
from benchmarks.harness.turns import Timing


class Comparison(NamedTuple):
    """What a figure is computed from: the timing of each contender, and the options of the run."""

    timings: Mapping[str, Timing]
    costs: Path  # of the simulator
    before: Path | None  # another checkout

    @property
    def ours(self) -> Timing:
        """The first contender."""
        return next(iter(self.timings.values()))

    @property
    def peer(self) -> Timing:
        """The fastest peer."""
        peers = (self.timings[label] for label in list_peers(list(self.timings)))
        return min(peers, key=lambda timing: timing.seconds)


@dataclass(frozen=True, slots=True)
class Figure:
    """The number of a row, with the calculated times and further numbers that belong to it."""

    value: float
    seconds: Mapping[str, float] = field(default_factory=dict)
    values: Mapping[str, float] = field(default_factory=dict)
    calls: Mapping[str, Mapping[str, float]] = field(default_factory=dict)  # see Result


class Measure(NamedTuple):
    """Computes a figure. ``relation`` says how it must compare with a target and a guard."""

    compute: Callable[[Comparison], Figure]
    relation: Literal[">=", "<=", "1 +-"] = "<="
    noise: float | None = None  # as a share of the figure, if the spread of times does not show it
    least_scale: float = 0.0  # a figure nearer to 0 has the margin of this one
    ideal: float | None = None  # of a figure that can be too large and too small

    def score(self, value: float) -> float:
        """Return a number in the figure's unit that is larger for a better figure."""
        ideal = 1 if self.relation == "1 +-" else self.ideal
        if ideal is not None:
            return -abs(value - ideal)
        return value if self.relation == ">=" else -value

    def meets_target(self, value: float, target: float | None) -> bool:
        """Return whether a figure is good enough."""
        if target is None:
            return True
        if self.relation == ">=":
            return value >= target
        return (abs(value - 1) if self.relation == "1 +-" else value) <= target


class Claim(NamedTuple):
    """The claim of a published system, which ``make paper`` plots with one panel for each row."""

    system: str
    text: str
    emulated: str
    limit: str  # what no system can beat
    compute_limit: Callable[[Comparison], float] | None  # None: the contender "limit" measures it
    baseline: str = ""  # the peer that tests the claim, if that need not be the fastest


@dataclass(frozen=True, slots=True)
class Row:
    """A figure of the manual.

    The first of the ``contenders`` is ours. Its peers are the others, except for those whose label
    begins with "gradsum" or "limit". A tuple of jobs stands for the fastest of them.
    """

    name: str
    title: str
    contenders: Mapping[str, Spec | tuple[Spec, ...]]
    measure: Measure
    target: float | None = None
    turns: int = 7
    claim: Claim | None = None
    runs: int = 1  # with new processes each; the one with the median figure counts
    group: str = ""  # rows of a group take turns together and share equal jobs
    section: str = ""  # its subject in benchmarks/rows.py

    @property
    def case(self) -> str:
        """The title without its last part, which names the figure."""
        return self.title.rpartition(": ")[0] or self.title

    def list_jobs(self) -> dict[str, tuple[Spec, ...]]:
        """Return the jobs of each contender."""
        return {
            label: jobs if isinstance(jobs, tuple) else (jobs,)
            for label, jobs in self.contenders.items()
        }
