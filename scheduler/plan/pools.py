"""Pools: the servers among which slices are divided, and who inherits those of a lost one.

In a plan with many servers, each shard of a machine uses a pool of its own, so that its connections
grow with the machines and not with machines times shards (E8a).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Final

from gradsum.proto.plans import ServerInfo
from gradsum.scheduler.plan.shares import Cycle, Shares, to_integers

FEW_SERVERS: Final = 8  # up to this many are never divided into pools
SMALL_UNITS: Final = 8  # that go to one server, and together are no larger than a slice

Losses = tuple[tuple[int, int, int], ...]
"""The index, the table length and the server count of each server failure, in order."""


def order_servers(servers: Sequence[ServerInfo]) -> tuple[int, ...]:
    """Return the servers that have a weight, by their index on their machine and then by machine.

    Return () if the plan is not wide: if they are few, or if no machine has several. Neither the
    loss of a server nor a spare changes the result, since only fences change weights.
    """
    counts: Counter[str] = Counter()
    machines: dict[str, int] = {}
    places = []
    for index, info in enumerate(servers):
        if info.weight > 0:
            machine = machines.setdefault(info.machine, len(machines))
            places.append((counts[info.machine], machine, index))
            counts[info.machine] += 1
    if len(places) <= max(FEW_SERVERS, len(machines)) or "" in machines:
        return ()
    return tuple(index for _, _, index in sorted(places))


def weigh_part(weights: Sequence[float], order: Sequence[int], index: int, count: int) -> list[int]:
    """Return each server's weight in part ``index`` of ``count``, which is 0 for most.

    The servers lie side by side in ``order``, each as long as its weight, and the line is cut into
    equal parts. All parts together therefore give each server its share.
    """
    lengths = to_integers(weights)
    whole = sum(lengths)
    overlaps, start = [0] * len(weights), 0
    for server in order:
        stop = start + count * lengths[server]
        overlaps[server] = max(min(stop, (index + 1) * whole) - max(start, index * whole), 0)
        start = stop
    return overlaps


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
    fence owned it while the tensor ``key`` existed. ``fallback`` has the weights of those that
    inherit if the whole pool is lost.
    """

    def __init__(
        self, weights: Sequence[float], lost: Losses = (), fallback: Sequence[float] = ()
    ) -> None:
        self._weights = weights
        self._fallback = fallback or weights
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
                weights = [0.0 if server in gone else self._fallback[server] for server in servers]
            if not any(weights):
                weights = [float(server not in gone) for server in servers]
            self._heirs[turn] = _Owners(weights)
        return self._heirs[turn]


class SmallUnitPool(Pool):
    """All servers, each of which gets ``SMALL_UNITS`` units of one slice in a row (E8b)."""

    def __init__(self, weights: Sequence[float], lost: Losses) -> None:
        super().__init__(weights, lost)
        self._units = 0

    def assign(self, key: int, length: int, unit: Shares | None = None) -> tuple[int, bool]:
        position = self._units // SMALL_UNITS
        self._units += 1
        return self.locate(key, position)
