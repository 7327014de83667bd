"""Shares: two ways to give slices to servers in proportion to their weights.

``Shares`` takes slices of any size, one after the other. ``Cycle`` takes slices of one size, and
finds the server of any of them without looking at the others.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import Final, NamedTuple

RESOLUTION: Final = 1 << 48  # the sum of all weights, as integers


def to_integers(weights: Sequence[float]) -> list[int]:
    """Return integers in the ratios of the weights, for arithmetic without rounding errors."""
    total = sum(weights)
    return [round(weight / total * RESOLUTION) for weight in weights]


class Shares:
    """Assigns slices to servers so that their bytes stay proportional to their weights."""

    def __init__(self, weights: Sequence[float]) -> None:
        total = sum(weights)
        self._fractions = [weight / total for weight in weights]
        self._servers = [index for index, weight in enumerate(weights) if weight > 0]
        self._weights = [self._fractions[index] for index in self._servers]
        self._assigned = [0] * len(self._servers)
        self._total = 0
        self._are_equal = len(set(self._weights)) == 1

    def empty_copy(self) -> Shares:
        """Return a copy with the same weights and no bytes assigned."""
        return Shares(self._fractions)

    def assign(self, length: int, unit: Shares | None = None) -> int:
        """Assign ``length`` bytes to the server furthest below its share, and return its index.

        If ``unit`` is given, the balance within it, rounded to bytes, takes precedence. Ties go to
        the lower index.
        """
        self._total += length
        if unit is not None:
            unit._total += length
            pairs = list(zip(map(round, unit._list_deficits()), self._list_deficits(), strict=True))
            place = pairs.index(max(pairs))
            unit._assigned[place] += length
        elif self._are_equal:
            place = self._assigned.index(min(self._assigned))
        else:
            deficits = self._list_deficits()
            place = deficits.index(max(deficits))
        self._assigned[place] += length
        return self._servers[place]

    def _list_deficits(self) -> list[float]:
        """Return by how many bytes each server is below its share."""
        total, pairs = self._total, zip(self._weights, self._assigned, strict=True)
        return [weight * total - assigned for weight, assigned in pairs]


class _Fraction(NamedTuple):
    """An evenly spaced selection of ``part`` in every ``whole`` positions of a sequence."""

    part: int
    whole: int
    bias: int

    def count(self, stop: int) -> int:
        """Return how many of the positions before ``stop`` are selected."""
        return (stop * self.part + self.bias) // self.whole

    def find(self, number: int) -> int:
        """Return the selected position that has ``number`` others before it."""
        return ((number + 1) * self.whole - self.bias - 1) // self.part


class _Split(NamedTuple):
    """Two groups of servers, the first of which gets ``fraction`` of the slices of both."""

    fraction: _Fraction
    first: _Split | list[int]
    second: _Split | list[int]


class Cycle:
    """An endless sequence of servers, in any prefix of which each has its share within about one.

    Servers of equal weight take turns. Such groups are the leaves of a Huffman tree, whose nodes
    divide their positions between their children as evenly as possible.
    """

    def __init__(self, weights: Sequence[float]) -> None:
        groups: dict[int, list[int]] = {}
        for server, weight in enumerate(to_integers(weights)):
            if weight:
                groups.setdefault(weight, []).append(server)
        self._paths: dict[int, list[_Fraction]] = {}  # by server, from its leaf to the root
        heap: list[tuple[int, list[int], _Split | list[int]]] = []
        for weight, servers in groups.items():
            heapq.heappush(heap, (weight * len(servers), servers, servers))
            for turn, server in enumerate(servers):
                self._paths[server] = [_Fraction(1, len(servers), len(servers) - 1 - turn)]
        while len(heap) > 1:
            light, light_servers, light_node = heapq.heappop(heap)
            heavy, heavy_servers, heavy_node = heapq.heappop(heap)
            whole = light + heavy
            fraction = _Fraction(heavy, whole, whole // 2)
            rest = _Fraction(light, whole, whole - 1 - fraction.bias)
            for server in heavy_servers:
                self._paths[server].append(fraction)
            for server in light_servers:
                self._paths[server].append(rest)
            split = _Split(fraction, heavy_node, light_node)
            heapq.heappush(heap, (whole, heavy_servers + light_servers, split))
        self._root = heap[0][2]

    def locate(self, position: int) -> tuple[int, int]:
        """Return the server at a position, and how many earlier positions it has."""
        node = self._root
        while isinstance(node, _Split):
            before = node.fraction.count(position)
            if node.fraction.count(position + 1) > before:
                node, position = node.first, before
            else:
                node, position = node.second, position - before
        earlier, turn = divmod(position, len(node))
        return node[turn], earlier

    def find_positions(self, server: int, start: int, stop: int) -> list[int]:
        """Return the positions of a server from ``start`` to before ``stop``, ascending."""
        path = self._paths.get(server)
        if path is None:
            return []
        for fraction in reversed(path):
            start, stop = fraction.count(start), fraction.count(stop)
            if start == stop:
                return []
        positions = list(range(start, stop))
        for fraction in path:
            positions = [fraction.find(position) for position in positions]
        return positions
