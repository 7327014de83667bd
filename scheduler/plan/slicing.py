"""Slicing: cuts tensors into slices, packs small ones together, and assigns each to a server (E8).

A unit is one stream of versions: a tensor, or a buffer of packed small tensors. It is cut into
slices of at most ``slice_bytes`` whole elements. Each slice goes to the server that is furthest
behind its share, so that at every moment the servers carry bytes in proportion to their weights.

When a server is lost, its slices are dealt to the others in the same way, and no other slices move.

The layout is a pure function of plan and table, so every process computes it and no slice table is
sent. It is append-stable: new tensors never move old slices.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import Final, NamedTuple

from gradsum.errors import ConfigError
from gradsum.proto.dtypes import numbers_of, size_of
from gradsum.proto.limits import MAX_PACKED, MAX_SLICE
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import Table, TensorSpec

DENSE: Final = 8
"""A coded slice stands for at most so many times the bytes of a slice in float32: its sum may be
much larger than a push. For the same reason such slices are dealt evenly within each unit."""


class Slice(NamedTuple):
    """Bytes [offset, offset + length) of a unit, summed by the server at place ``server``. moved: a
    lost server had the slice since the last fence, and may have counted versions."""

    number: int
    offset: int
    length: int
    server: int
    moved: bool = False


class UnitMember(NamedTuple):
    """A tensor's place in a unit."""

    key: int
    offset: int
    length: int


class Unit(NamedTuple):
    """A stream of versions on the wire; ``key`` is that of its first member."""

    key: int
    members: tuple[UnitMember, ...]
    nbytes: int
    wire: str
    policy: Policy
    slices: tuple[Slice, ...]

    @property
    def packed(self) -> bool:
        """Whether several tensors share this unit (a mask then says which are present)."""
        return len(self.members) > 1


class Layout:
    """The units of a table under one plan; ``extend`` adds new tensors."""

    def __init__(
        self,
        table: Table,
        *,
        slice_bytes: int,
        weights: tuple[float, ...],
        pack_bytes: int = 0,
        packing: tuple[int, ...] = (),
        packed: int = 0,
        clocks: Mapping[int, int] | None = None,
        lost: tuple[tuple[int, int, int], ...] = (),
    ) -> None:
        """packing: keys in completion order. packed: length of the table when they were chosen.
        clocks: first versions, since a buffer has one version for all its tensors. lost: lost
        servers in order, each with the length of the table and the number of servers at that time;
        a server that came later takes over none of the slices dealt before.
        """
        if slice_bytes < 1 or not weights or min(weights) < 0 or sum(weights) <= 0:
            raise ConfigError(f"slice_bytes={slice_bytes}, weights={weights} give no slices")
        self._table = table
        self._slice_bytes = min(slice_bytes, MAX_SLICE)
        self._shares = Shares(weights)
        self._lost = lost
        self._successors = [
            Shares(_without(weights[:width], {gone for gone, _, _ in lost[: turn + 1]}))
            for turn, (_, _, width) in enumerate(lost)
        ]
        self._pack_bytes = pack_bytes
        self._packing = packing
        self._clocks = clocks or {}
        self.units: dict[int, Unit] = {}
        self.unit_of: dict[int, Unit] = {}
        self.known = 0
        self._pack(packed)
        self.extend()

    def extend(self) -> None:
        """Add the tensors that were appended to the table since the last call."""
        for key in range(self.known, len(self._table)):
            if key not in self.unit_of:
                self._add((key,))
        self.known = len(self._table)

    def _pack(self, packed: int) -> None:
        """Deal the packed tensors first, in completion order, small ones in shared buffers."""
        if not self._packing:
            return
        buffers: dict[tuple[Policy, str, int], list[int]] = {}
        sizes: dict[tuple[Policy, str, int], int] = {}
        for key in self._packing:
            spec = self._table[key]
            if key >= packed or not self._is_packable(spec):
                self._add((key,))
                continue
            group = (spec.policy, spec.wire, self._clocks.get(key, spec.first - 1))
            waiting = buffers.setdefault(group, [])
            full = sizes.get(group, 0) + spec.nbytes > self._pack_bytes
            if waiting and (full or len(waiting) == MAX_PACKED):
                self._add(tuple(waiting))
                waiting.clear()
                sizes[group] = 0
            waiting.append(key)
            sizes[group] = sizes.get(group, 0) + spec.nbytes
        for waiting in buffers.values():
            if waiting:
                self._add(tuple(waiting))

    def _is_packable(self, spec: TensorSpec) -> bool:
        packs = spec.policy.pack != "" and numbers_of(spec.wire) == 1
        return packs and 0 < spec.nbytes < self._pack_bytes

    def _add(self, keys: tuple[int, ...]) -> None:
        members: list[UnitMember] = []
        offset = 0
        for key in keys:
            members.append(UnitMember(key, offset, self._table[key].nbytes))
            offset += self._table[key].nbytes
        first = self._table[keys[0]]
        unit = Unit(
            keys[0],
            tuple(members),
            offset,
            first.wire,
            first.policy,
            self._cut(keys[0], offset, first.wire),
        )
        self._store(unit)

    def _store(self, unit: Unit) -> None:
        self.units[unit.key] = unit
        for member in unit.members:
            self.unit_of[member.key] = unit

    def _cut(self, key: int, nbytes: int, wire: str) -> tuple[Slice, ...]:
        """Slices of whole elements; a tensor without elements is one empty slice."""
        element = size_of(wire)
        most, unit = self._slice_bytes // element, None
        if numbers_of(wire) > 1:
            dense = min(DENSE * self._slice_bytes, MAX_SLICE - 4)  # the sum is no larger
            most = min(most, dense // (4 * numbers_of(wire)))
            unit = self._shares.empty_copy()
        step = max(most, 1) * element
        slices: list[Slice] = []
        for number, offset in enumerate(range(0, max(nbytes, 1), step)):
            length = min(step, nbytes - offset)
            slices.append(Slice(number, offset, length, *self._assign(key, length, unit)))
        return tuple(slices)

    def _assign(self, key: int, length: int, unit: Shares | None) -> tuple[int, bool]:
        """The server of these bytes, and whether a lost one had them since the last fence."""
        server, moved = self._shares.assign(length, unit), False
        for (gone, known, _), successors in zip(self._lost, self._successors, strict=True):
            if server == gone:
                server, moved = successors.assign(length), moved or key < known
        return server, moved


class Shares:
    """Deals slices so that at every moment each server has its share of the bytes."""

    def __init__(self, weights: tuple[float, ...]) -> None:
        self._weights = tuple(weight / sum(weights) for weight in weights)
        self._assigned = [0] * len(weights)
        self._total = 0

    def empty_copy(self) -> Shares:
        """The same shares, of nothing yet."""
        return Shares(self._weights)

    def assign(self, length: int, unit: Shares | None = None) -> int:
        """The server furthest behind its share, with these bytes counted; ties: the lower index.
        unit: what counts first, in whole bytes."""
        self._total += length
        if unit is not None:
            unit._total += length
        server = max(
            (index for index, weight in enumerate(self._weights) if weight > 0),
            key=lambda index: (
                0 if unit is None else round(unit._deficit(index)),
                self._deficit(index),
            ),
        )
        self._assigned[server] += length
        if unit is not None:
            unit._assigned[server] += length
        return server

    def _deficit(self, index: int) -> float:
        return self._weights[index] * self._total - self._assigned[index]


def _without(weights: tuple[float, ...], gone: Set[int]) -> tuple[float, ...]:
    """The weights of the remaining servers; equal ones if they had none."""
    left = tuple(0.0 if index in gone else weight for index, weight in enumerate(weights))
    if sum(left) > 0:
        return left
    return tuple(float(index not in gone) for index in range(len(weights)))
