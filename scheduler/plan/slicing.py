"""Slicing: cuts tensors into slices, packs small ones together, and assigns each to a server (E8).

A unit is one stream of versions: a tensor, or a buffer of packed small tensors. It is cut into
slices of at most ``slice_bytes`` whole elements. Each slice goes to the server that is furthest
behind its share, so that at every moment the servers carry bytes in proportion to their weights.

That takes time for each slice, so it is done for only ``MAX_LISTED`` slices. The whole slices of
further units follow a cycle of the servers with the same property, and are computed on demand.

When a server is lost, its slices are reassigned in the same way, and no other slices move.

The layout is a pure function of plan and table, so every process computes it and no slice table is
sent. It is append-stable: new tensors never move old slices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import islice
from typing import Final, NamedTuple, overload

from gradsum.errors import ConfigError
from gradsum.proto.dtypes import numbers_of, size_of
from gradsum.proto.limits import MAX_PACKED, MAX_SLICE
from gradsum.scheduler.plan.policy import Policy, parse_shard_route
from gradsum.scheduler.plan.pools import SMALL_UNITS, Losses, Pool, SmallUnitPool, weigh_part
from gradsum.scheduler.plan.shares import Shares
from gradsum.scheduler.plan.table import Table, TensorSpec

DENSE: Final = 8
"""A compressed slice may expand to at most this many times the slice size in float32, since its sum
can be much larger than a push. For the same reason, such slices are balanced within each unit."""

MAX_SLICES: Final = 1 << 20
"""Maximum slices per job. Setting up state for more would take longer than a lease."""

MAX_LISTED: Final = 1024
"""The slices of a layout that are assigned one by one, apart from the short last one of a unit."""


class Slice(NamedTuple):
    """A byte range of a tensor or packed buffer that one server sums.

    Attributes:
        server: The server's index in the plan.
        moved: Whether a server lost since the last fence owned the slice and may have summed it.
    """

    number: int
    offset: int
    length: int
    server: int
    moved: bool = False


class Run:
    """The first ``count`` slices of a unit, which have ``step`` bytes each and follow a cycle.

    They have the positions from ``start`` on, which go to the ``pools`` in turn.
    """

    def __init__(self, key: int, step: int, count: int, start: int, pools: Sequence[Pool]) -> None:
        self.key = key
        self.step = step
        self.count = count
        self.start = start
        self._pools = pools

    def locate(self, number: int) -> tuple[int, bool]:
        """Return the ``server`` and ``moved`` of a slice."""
        position, turn = divmod(self.start + number, len(self._pools))
        return self._pools[turn].locate(self.key, position)

    def find_moved(self, numbers: range) -> list[int]:
        """Return those of ``numbers`` whose slices have moved, in ascending order."""
        width, found = len(self._pools), []
        for turn in {(self.start + number) % width for number in numbers[:width]}:
            first = self.start - turn
            start, stop = -(-first // width), -(-(first + self.count) // width)
            found += [
                each * width - first for each in self._pools[turn].find_inherited(start, stop)
            ]
        return [number for number in sorted(found) if number in numbers and self.locate(number)[1]]


class Slices(Sequence[Slice]):
    """The slices of ``run`` that have these ``numbers``, computed on demand, and then ``listed``.

    They are numbered from 0. Iteration computes all of them, and keeps them.
    """

    __slots__ = ("_all", "_listed", "_numbers", "_run")

    def __init__(self, run: Run, numbers: range, listed: tuple[Slice, ...]) -> None:
        self._run = run
        self._numbers = numbers
        self._listed = listed
        self._all: tuple[Slice, ...] = ()

    def __len__(self) -> int:
        return len(self._numbers) + len(self._listed)

    @overload
    def __getitem__(self, index: int) -> Slice: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[Slice]: ...

    def __getitem__(self, index: int | slice) -> Slice | Sequence[Slice]:
        if self._all:
            return self._all[index]
        if isinstance(index, slice) or index < 0:
            return tuple(self)[index]
        if index >= len(self._numbers):
            return self._listed[index - len(self._numbers)]
        return self._compute(index)

    def __iter__(self) -> Iterator[Slice]:
        if not self._all:
            self._all = (*map(self._compute, range(len(self._numbers))), *self._listed)
        return iter(self._all)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Slices | tuple) and tuple(self) == tuple(other)

    def __hash__(self) -> int:
        return hash(tuple(self))

    def find_moved(self) -> list[int]:
        """Return the numbers of the slices that have moved, without computing the others."""
        numbers = self._numbers
        found = [numbers.index(number) for number in self._run.find_moved(numbers)]
        return found + [slice_.number for slice_ in self._listed if slice_.moved]

    def _compute(self, index: int) -> Slice:
        run, number = self._run, self._numbers[index]
        return Slice(index, number * run.step, run.step, *run.locate(number))


class UnitMember(NamedTuple):
    """The byte range of one tensor in the buffer that is sent, which may pack several tensors."""

    key: int
    offset: int
    length: int


class Unit(NamedTuple):
    """A tensor, or a buffer of packed tensors, that is versioned and sliced as a whole.

    ``key`` is the key of its first tensor.
    """

    key: int
    members: tuple[UnitMember, ...]
    nbytes: int
    wire: str
    policy: Policy
    slices: Sequence[Slice]

    @property
    def packed(self) -> bool:
        """Whether this buffer holds several small tensors.

        A bitmask in each push marks those present.
        """
        return len(self.members) > 1

    def find_moved(self) -> list[int]:
        """Return the numbers of the slices that a lost server may have summed."""
        if isinstance(self.slices, Slices):
            return self.slices.find_moved()
        return [slice_.number for slice_ in self.slices if slice_.moved]


class Layout:
    """The packing, slicing and server assignment of all tensors under one plan."""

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
        lost: Losses = (),
        stripes: int = 1,
        order: tuple[int, ...] = (),
    ) -> None:
        """Lay out the tensors that are in ``table``.

        Args:
            table: The tensor table.
            slice_bytes: Maximum size of a slice.
            weights: Each server's share of the bytes.
            pack_bytes: Maximum size of a packed buffer.
            packing: Tensor keys in the order in which they become ready.
            packed: Length of the table when ``packing`` was chosen.
            clocks: Starting version by key. Only tensors at the same version share a buffer.
            lost: Index, table length and server count for each server failure, in order. A server
                added later inherits none of the slices reassigned before.
            stripes: Number of equal parts into which relays divide the slices (L5).
            order: In a wide plan, the result of ``order_servers``.
        """
        if slice_bytes < 1 or not weights or min(weights) < 0 or sum(weights) <= 0:
            raise ConfigError(
                f"cannot slice tensors with slice_bytes={slice_bytes}, weights={weights}: "
                "slice_bytes must be positive, and the weights non-negative with a positive sum"
            )
        self._table = table
        self._slice_bytes = min(slice_bytes, MAX_SLICE)
        self._weights = weights
        self._lost = lost
        self._order = order
        self._all_servers = (Pool(weights, lost),)
        self._small_units = (SmallUnitPool(weights, lost),)
        self._parts: dict[tuple[int, int], Pool] = {}
        self._stripe_count = stripes
        self._stripes = Shares((1.0,) * stripes)
        # With many servers, listing is slowest. Both levels of a relay must list the same slices.
        self._listable = 0 if order and stripes == 1 else MAX_LISTED
        self._positions: dict[tuple[tuple[Pool, ...], int], int] = {}  # in cycles, by slice size
        self._moved: list[tuple[Unit, list[int]]] = []
        self._searched = 0  # units that ``find_moved`` has looked at
        self._pack_bytes = pack_bytes
        self._packing = packing
        self._clocks = clocks or {}
        self._units: dict[int, Unit] = {}
        self._unit_of: dict[int, Unit] = {}
        self.units: Mapping[int, Unit] = self._units
        self.unit_of: Mapping[int, Unit] = self._unit_of
        self.known = 0
        self._pack(packed)
        self.extend()

    def extend(self) -> None:
        """Add the tensors that were appended to the table since the last call."""
        for key in range(self.known, len(self._table)):
            if key not in self._unit_of:
                self._add((key,))
        self.known = len(self._table)

    def find_moved(
        self, is_wanted: Callable[[Policy], bool] = lambda policy: True
    ) -> Sequence[tuple[Unit, list[int]]]:
        """Return the units that a lost server may have summed, with the numbers of its slices.

        Each unit is searched only once, so ``is_wanted`` must answer alike in all calls.
        """
        for key in islice(self._units, self._searched, None):
            for unit in self._select_parts(key, is_wanted):
                if numbers := unit.find_moved():
                    self._moved.append((unit, numbers))
        self._searched = len(self._units)
        return self._moved

    def _select_parts(self, key: int, is_wanted: Callable[[Policy], bool]) -> list[Unit]:
        """Return the wanted units that carry a tensor or packed buffer: itself, without stripes."""
        unit = self._units[key]
        return [unit] if is_wanted(unit.policy) else []

    def _pack(self, packed: int) -> None:
        """Lay out the tensors in the order in which they become ready, packing the small ones."""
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
            offset += members[-1].length
        first = self._table[keys[0]]
        pools, step = self._choose_pools(first, offset), self._choose_step(first.wire)
        run = self._start_run(keys[0], offset, step, pools)
        listed = self._list_slices(run, offset, first.wire, pools)
        slices: Sequence[Slice] = tuple(slice_ for slice_, _ in listed)
        if run.count:
            slices = Slices(run, range(run.count), tuple(slices))
        unit = Unit(keys[0], tuple(members), offset, first.wire, first.policy, slices)
        self._store(unit, run, listed)

    def _store(self, unit: Unit, run: Run, listed: list[tuple[Slice, int]]) -> None:
        """Add a unit, which consists of ``run`` and further slices, each with its stripe."""
        self._units[unit.key] = unit
        for member in unit.members:
            self._unit_of[member.key] = unit

    def _choose_pools(self, spec: TensorSpec, nbytes: int) -> tuple[Pool, ...]:
        """Return the servers of a unit that begins with ``spec``: one pool, or one per stripe."""
        if not self._order:
            return self._all_servers
        if self._stripe_count > 1:
            return self._stripe_pools
        if shard := parse_shard_route(spec.policy.route):
            return (self._find_part(*shard),)
        if nbytes <= self._slice_bytes // SMALL_UNITS and numbers_of(spec.wire) == 1:
            return self._small_units
        return self._all_servers

    @cached_property
    def _stripe_pools(self) -> tuple[Pool, ...]:
        stripes = self._stripe_count
        return tuple(self._find_part(stripe, stripes) for stripe in range(stripes))

    def _find_part(self, index: int, count: int) -> Pool:
        if (index, count) not in self._parts:
            weights = weigh_part(self._weights, self._order, index, count)
            self._parts[index, count] = Pool(weights, self._lost, self._weights)
        return self._parts[index, count]

    def _choose_step(self, wire: str) -> int:
        """Return the bytes of a whole slice, which holds whole elements."""
        element = size_of(wire)
        most = self._slice_bytes // element
        if numbers_of(wire) > 1:
            dense = min(DENSE * self._slice_bytes, MAX_SLICE - 4)  # the sum is no larger
            most = min(most, dense // (4 * numbers_of(wire)))
        return max(most, 1) * element

    def _start_run(self, key: int, nbytes: int, step: int, pools: tuple[Pool, ...]) -> Run:
        """Return the whole slices of a unit, or an empty run if the unit may still be listed."""
        count = -(-nbytes // step)
        if count <= self._listable:
            self._listable -= count
            return Run(key, step, 0, 0, pools)
        run = Run(key, step, nbytes // step, self._positions.get((pools, step), 0), pools)
        self._positions[pools, step] = run.start + run.count
        return run

    def _list_slices(
        self, run: Run, nbytes: int, wire: str, pools: tuple[Pool, ...]
    ) -> list[tuple[Slice, int]]:
        """Assign the slices that follow a unit's run one by one, and return each with its stripe.

        An empty tensor gets one empty slice.
        """
        offsets = range(run.count * run.step, max(nbytes, 1), run.step)
        stripes_in_unit, servers_in_unit = None, {}
        if numbers_of(wire) > 1 and offsets and not run.count:
            stripes_in_unit = self._stripes.empty_copy()
        listed = []
        for number, offset in enumerate(offsets, run.count):
            length = min(run.step, nbytes - offset)
            stripe = self._stripes.assign(length, stripes_in_unit) if self._stripe_count > 1 else 0
            pool = pools[stripe % len(pools)]
            if stripes_in_unit is not None and pool not in servers_in_unit:
                servers_in_unit[pool] = pool.start_unit()
            owner = pool.assign(run.key, length, servers_in_unit.get(pool))
            listed.append((Slice(number, offset, length, *owner), stripe))
        return listed
