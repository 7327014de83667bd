"""Tells the two kinds of target apart.

A target that the manual's run reaches is a guard, and a later run fails if it misses it by more
than the noise. Any other target is a goal, which the manual reports as missed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from benchmarks.harness.results import Result
from benchmarks.row import Row
from benchmarks.rows import ROWS

NOISE: Final = 0.05  # of a figure


def reaches_target(row: Row, result: Result, *, noise: float = 0.0) -> bool:
    """Return whether a row's figure meets its target, or would if it were off by ``noise``."""
    figure = result.get("figure")
    if figure is None:
        return False
    candidates = figure * (1 - noise), figure, figure * (1 + noise)
    return any(row.measure.meets_target(value, row.target) for value in candidates)


def list_broken_guards(results: Sequence[Result], published: Sequence[Result]) -> Iterator[str]:
    """Yield a sentence for each guard that ``results`` miss. Rows without a figure do not count."""
    earlier = {result["name"]: result for result in published}
    later = {result["name"]: result for result in results if result.get("figure") is not None}
    for row in ROWS:
        if row.name not in earlier or row.name not in later:
            continue
        is_guard = reaches_target(row, earlier[row.name])
        if is_guard and not reaches_target(row, later[row.name], noise=NOISE):
            yield (
                f"{row.name} is {later[row.name]['figure']:.2f}, which misses its guard "
                f"{row.measure.relation} {row.target:g}; the manual has "
                f"{earlier[row.name]['figure']:.2f}. Compare with --before COMMIT"
            )
