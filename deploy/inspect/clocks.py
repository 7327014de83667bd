"""Estimates the offsets between the clocks of several machines, from frames logged at both ends.

- Processes with the same clock (same boot, same time namespace) have no offset.
- Between two clocks, the fastest frames give the best estimate. Let ``there`` and ``back`` be the
  smallest differences in each direction between the arrival by one clock and the departure by the
  other. The offset is (there - back) / 2, as in NTP, and its error is at most (there + back) / 2.
- Between several clocks, each smallest difference is a bound: offset[b] - offset[a] <= there[a, b].
  Bounds along a path add up. The middle between the tightest bounds from and to the reference
  satisfies all of them, so no frame arrives before it was sent.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

Bounds = Mapping[tuple[str, str], float]
"""(from, to) -> the smallest difference between arrival and departure, each by its own clock."""


class Offset(NamedTuple):
    """The estimated seconds by which one process's clock is ahead of the reference clock.

    Attributes:
        error: the largest possible error in seconds; None if it cannot be bounded.
        by: the source of the estimate, "same clock", "frames" (in both directions), "one way" or
            "wall clock".
    """

    seconds: float
    error: float | None
    by: str


def bounds(frames: Iterable[tuple[str, float, str, float]]) -> dict[tuple[str, str], float]:
    """Return the smallest receive time minus send time for each pair of clocks.

    No frame arrives before it is sent, so this is an upper bound on the clocks' offset.

    Args:
        frames: (sender's clock, send time, receiver's clock, receive time), in seconds.
    """
    least: dict[tuple[str, str], float] = {}
    for source, left, target, arrived in frames:
        if source != target:
            taken = arrived - left
            least[source, target] = min(taken, least.get((source, target), taken))
    return least


def offsets(reference: str, walls: Mapping[str, float], least: Bounds) -> dict[str, Offset]:
    """Estimate the offset of every clock from the reference clock.

    Args:
        walls: wall time minus monotonic time, for each clock.
        least: the result of ``bounds``.
    """
    there = _tightest(reference, walls, least)
    back = _tightest(reference, walls, {(b, a): taken for (a, b), taken in least.items()})
    return {clock: _offset(clock, reference, walls, there, back) for clock in walls}


def _offset(
    clock: str,
    reference: str,
    walls: Mapping[str, float],
    there: Mapping[str, float],
    back: Mapping[str, float],
) -> Offset:
    if clock == reference:
        return Offset(0.0, 0.0, "same clock")
    high, low = there.get(clock), back.get(clock)
    if high is not None and low is not None:
        return Offset((high - low) / 2, (high + low) / 2, "frames")
    if high is not None:
        return Offset(high, None, "one way")
    if low is not None:
        return Offset(-low, None, "one way")
    return Offset(walls[reference] - walls[clock], None, "wall clock")


def _tightest(reference: str, clocks: Iterable[str], least: Bounds) -> dict[str, float]:
    """Return the tightest bound on each clock's offset from the reference clock, in seconds.

    Pairwise bounds are chained as shortest paths, with Bellman-Ford since they may be negative.
    """
    found = {reference: 0.0}
    for _ in clocks:
        for (source, target), taken in least.items():
            if source in found:
                through = found[source] + taken
                found[target] = min(through, found.get(target, through))
    return found
