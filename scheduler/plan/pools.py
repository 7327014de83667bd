"""Pools: the servers among which slices are divided, and who inherits those of a lost one."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property

from gradsum.scheduler.plan.shares import Cycle, Shares

Losses = tuple[tuple[int, int, int], ...]
"""The index, the table length and the server count of each server failure, in order."""


class _Owners:
    """The servers that have a positive weight, with both ways to choose among them."""

    def __init__(self, weights: Sequence[float]) -> None:
        self._weights = weights

    @cached_property
    def shares(self) -> Shares:
        return Shares(self._weights)

    @cached_property
    def cycle(self) -> Cycle:
        return Cycle(self._weights)


class Pool:
    """Servers that share slices by weight. A lost server's slices go to the others likewise.

    ``assign`` and ``locate`` return a slice's server, and whether a server lost since the last
    fence owned it while the tensor ``key`` existed.
    """

    def __init__(self, weights: Sequence[float], lost: Losses = ()) -> None:
        self._weights = weights
        self._owners = _Owners(weights)
        self._lost = lost
        self._turns: dict[int, int] = {}  # by lost server: its index in ``lost``
        for turn, (server, _, _) in enumerate(lost):
            self._turns.setdefault(server, turn)
        self._lost_owners = [server for server in self._turns if weights[server] > 0]
        self._heirs: dict[int, _Owners] = {}  # by turn

    def start_unit(self) -> Shares:
        """Return empty shares, with which ``assign`` balances the slices within one unit."""
        return self._owners.shares.empty_copy()

    def assign(self, key: int, length: int, unit: Shares | None = None) -> tuple[int, bool]:
        """Give the next slice to the server that is furthest below its share."""
        server, moved = self._owners.shares.assign(length, unit), False
        while (turn := self._turns.get(server)) is not None:
            moved = moved or key < self._lost[turn][1]
            server = self._find_heirs(turn).shares.assign(length)
        return server, moved

    def locate(self, key: int, position: int) -> tuple[int, bool]:
        """Find the slice at a position of the pool's cycle."""
        server, earlier = self._owners.cycle.locate(position)
        moved, shift = False, 0
        while (turn := self._turns.get(server)) is not None:
            moved = moved or key < self._lost[turn][1]
            shift += server  # so that the slices of several lost servers begin at different heirs
            server, earlier = self._find_heirs(turn).cycle.locate(earlier + shift)
        return server, moved

    def find_inherited(self, start: int, stop: int) -> Iterable[int]:
        """Return the positions of lost servers in the cycle, from ``start`` to before ``stop``."""
        for server in self._lost_owners:
            yield from self._owners.cycle.find_positions(server, start, stop)

    def _find_heirs(self, turn: int) -> _Owners:
        """Return the servers that were left after a loss, with equal weights if none has any."""
        if turn not in self._heirs:
            gone = {server for server, _, _ in self._lost[: turn + 1]}
            servers = range(self._lost[turn][2])
            weights = [0.0 if server in gone else self._weights[server] for server in servers]
            if not any(weights):
                weights = [float(server not in gone) for server in servers]
            self._heirs[turn] = _Owners(weights)
        return self._heirs[turn]
