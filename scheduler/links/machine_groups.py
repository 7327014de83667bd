"""Finds the groups of machines, such as racks or zones, between which transfers are slow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

Pair = tuple[str, str]
Votes = Mapping[str, Mapping[str, int]]  # for two machines, 1 if they are fast and -1 if slow

AGREEMENT: Final = 0.75  # fraction of the measured pairs that must fit, in and between groups
MIN_PAIRS: Final = 2  # that must be slow between a group and the rest
MAX_PASSES: Final = 10


def find_groups(slow: Collection[Pair], fast: Collection[Pair]) -> list[list[str]]:
    """Return groups of machines that are fast within and slow between, the largest first.

    Pairs may be missing or wrong. The result is empty unless two groups have several machines,
    since a machine that is slow to all others has a slow link of its own.
    """
    if not slow or not fast:
        return []
    votes = _count_votes(slow, fast)
    groups = _cluster(votes)
    several = [group for group in groups if len(group) > 1]
    if len(several) < 2 or not all(_stands_apart(group, votes) for group in several):
        return []
    # A single machine with some fast pairs belongs to a group that the pairs do not tell.
    return [group for group in groups if len(group) > 1 or max(votes[group[0]].values()) < 0]


def _count_votes(slow: Iterable[Pair], fast: Iterable[Pair]) -> Votes:
    """Return the verdict on each pair. One slow direction makes a pair slow."""
    votes: dict[str, dict[str, int]] = {}
    for pairs, vote in ((fast, 1), (slow, -1)):
        for one, other in pairs:
            if one != other:
                votes.setdefault(one, {})[other] = votes.setdefault(other, {})[one] = vote
    return votes


def _cluster(votes: Votes) -> list[list[str]]:
    """Move machines, and then whole groups, to wherever most of their pairs are fast."""
    machines = sorted(votes)
    labels = {machine: number for number, machine in enumerate(machines)}
    for _ in range(MAX_PASSES):
        moves = [_move([machine], labels, votes) for machine in machines]
        if not any(moves) and not any(_move(group, labels, votes) for group in _list(labels)):
            break
    return _list(labels)


def _move(machines: Collection[str], labels: dict[str, int], votes: Votes) -> bool:
    """Move machines of one group to the group that fits best, and return whether that differs."""
    scores: Counter[int] = Counter()
    for machine in machines:
        for other, vote in votes[machine].items():
            if other not in machines:
                scores[labels[other]] += vote
    current = labels[next(iter(machines))]
    scores[max(labels.values()) + 1] = 0  # a group of their own
    best = max(sorted(scores), key=scores.__getitem__)
    if scores[best] <= scores[current]:
        return False
    labels.update(dict.fromkeys(machines, best))
    return True


def _list(labels: Mapping[str, int]) -> list[list[str]]:
    groups: dict[int, list[str]] = {}
    for machine, label in labels.items():
        groups.setdefault(label, []).append(machine)
    return sorted(groups.values(), key=len, reverse=True)


def _stands_apart(group: Collection[str], votes: Votes) -> bool:
    """Return whether a group's own pairs are mostly fast, and its other pairs mostly slow."""
    members = set(group)
    inside, outside = list[bool](), list[bool]()
    for machine in group:
        for other, vote in votes[machine].items():
            if other in members:
                inside.append(vote > 0)
            else:
                outside.append(vote < 0)
    if sum(outside) < MIN_PAIRS:
        return False
    return all(fits and sum(fits) >= AGREEMENT * len(fits) for fits in (inside, outside))
