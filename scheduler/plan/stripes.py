"""Stripes: how the shards of a relay divide the slices (L5).

Every slice belongs to one stripe, and stripe ``s`` goes through shard ``s % shards`` of each
machine. Stripes have equal numbers of bytes and do not depend on the servers, so the loss of a
server moves no slice to another shard.

Inside a machine the shards are the workers' servers. Between machines, the slices that a unit has
in one stripe form a unit of their own. A shard therefore pushes whole units, and all slices of a
unit have the same peers, just as without shards.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, cast

from gradsum.errors import UsageError
from gradsum.proto.limits import MAX_RANKS
from gradsum.proto.plans import Machine
from gradsum.scheduler.plan.levels import list_heirs, local_server_index
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.pools import Pool
from gradsum.scheduler.plan.shares import Shares
from gradsum.scheduler.plan.slicing import Layout, Run, Slice, Slices, Unit
from gradsum.scheduler.plan.table import KEY_STRIDE, Table, TensorSpec

MAX_STRIPES: Final = 64

SliceId = tuple[int, int]
"""The key of a unit and the number of a slice in it."""


def count_stripes(machines: Iterable[Machine]) -> int:
    """Return into how many groups (stripes) slices are divided for distribution over relay shards.

    This is the least common multiple of the relays' shard counts, capped at MAX_STRIPES.
    """
    return min(math.lcm(*{machine.shards for machine in machines}), MAX_STRIPES)


class StripePolicy(Policy):
    """A tensor's policy restricted to one stripe, a subset of slices that one relay shard forwards.

    It is never sent. It always lists its ranks explicitly, so that flow control ignores it when
    comparing the progress of peers, only some of which push it (F2).
    """

    __slots__ = ()

    @classmethod
    def of(cls, policy: Policy, stripe: int) -> StripePolicy:
        """Return a copy of ``policy`` for one stripe: a subset of slices that one relay shard
        forwards.
        """
        ranks = policy.ranks or cast("tuple[int, ...]", range(MAX_RANKS))
        return tuple.__new__(cls, (*policy._replace(ranks=ranks), stripe))

    @property
    def stripe(self) -> int:
        """The index, within each machine, of the relay process that forwards these slices."""
        return cast("int", self[-1])

    def __repr__(self) -> str:
        return f"StripePolicy{tuple(self)}"


class _ShardPool(Pool):
    """The last of a shard's ``heirs``, which has all slices of that shard's stripes."""

    def __init__(self, heirs: Sequence[Machine]) -> None:
        super().__init__((1.0,))
        self._server = local_server_index(heirs[-1], len(heirs[-1].relays) - 1)
        self._known = max((known for shard in heirs for _, known, _ in shard.lost), default=0)

    def assign(self, key: int, length: int, unit: Shares | None = None) -> tuple[int, bool]:
        return self._server, key < self._known

    def locate(self, key: int, position: int) -> tuple[int, bool]:
        return self._server, key < self._known

    def find_inherited(self, start: int, stop: int) -> Iterable[int]:
        return range(start, stop) if self._known else ()


class InnerLayout(Layout):
    """Assigns each tensor slice to the relay process that sums it within a machine."""

    def __init__(
        self, table: Table, stripes: int, shards: Sequence[Machine], **options: Any
    ) -> None:
        owners = (shards[stripe % len(shards)] for stripe in range(stripes))
        self._shards = tuple(_ShardPool(list_heirs(shards, owner)) for owner in owners)
        options |= {"weights": (1.0,), "lost": ()}
        super().__init__(table, stripes=stripes, **options)

    def _choose_pools(self, spec: TensorSpec, nbytes: int) -> tuple[Pool, ...]:
        return self._shards


class _SliceIds(dict[SliceId, SliceId]):
    """A translation of slice IDs, which ``compute`` adds on demand or refuses with KeyError."""

    def __init__(self, compute: Callable[[int, int], SliceId]) -> None:
        super().__init__()
        self._compute = compute

    def __missing__(self, slice_id: SliceId) -> SliceId:
        found = self[slice_id] = self._compute(*slice_id)
        return found

    def get(self, slice_id: SliceId, default: Any = None, /) -> Any:
        try:
            return self[slice_id]
        except KeyError:
            return default


class _Parts:
    """The units into which stripes divide a tensor or packed buffer, which are made on demand.

    Attributes:
        policies: The policy of each part.
        listed: By part, the slices that follow those of the run, with their numbers in the whole.
    """

    __slots__ = ("_made", "_stripes", "_whole", "listed", "policies", "run")

    def __init__(
        self, whole: Unit, run: Run, listed: list[tuple[Slice, int]], policies: list[StripePolicy]
    ) -> None:
        """Divide ``whole``. ``policies`` has its policy for each stripe."""
        self.run = run
        self._whole = whole
        self._stripes = len(policies)
        self._made: dict[int, Unit] = {}
        first = run.start % len(policies)
        self.policies = (policies[first:] + policies[:first])[: run.count]
        self.listed: dict[int, list[Slice]] = {}
        for slice_, stripe in listed:
            position = (stripe - first) % len(policies)
            if position >= run.count:  # the run does not reach that stripe
                if policies[stripe] not in self.policies:
                    self.policies.append(policies[stripe])
                position = self.policies.index(policies[stripe])
            self.listed.setdefault(position, []).append(slice_)

    def list_run(self, position: int) -> range:
        """Return the numbers, in the whole, of the run's slices that belong to a part."""
        return range(position, self.run.count, self._stripes)

    def make(self, position: int) -> Unit:
        """Return a part, or raise KeyError if there is none at this position."""
        if position not in self._made:
            if not 0 <= position < len(self.policies):
                raise KeyError(position)
            numbers = self.list_run(position)
            others = enumerate(self.listed.get(position, ()), len(numbers))
            listed = tuple(Slice(number, *slice_[1:]) for number, slice_ in others)
            key, members, nbytes, wire, _, _ = self._whole
            slices = Slices(self.run, numbers, listed) if numbers else listed
            key += position * KEY_STRIDE
            self._made[position] = Unit(key, members, nbytes, wire, self.policies[position], slices)
        return self._made[position]


class _StripedUnits(Mapping[int, Unit]):
    """Units by key: the first parts in ``first``, and the further ones of ``parts``."""

    def __init__(self, first: Mapping[int, Unit], parts: Mapping[int, _Parts]) -> None:
        self._first = first
        self._parts = parts

    def __getitem__(self, key: int) -> Unit:
        if key < KEY_STRIDE:
            return self._first[key]
        return self._parts[key % KEY_STRIDE].make(key // KEY_STRIDE)

    def __iter__(self) -> Iterator[int]:
        for key in self._first:
            count = len(self._parts[key].policies) if key in self._parts else 1
            yield from range(key, key + count * KEY_STRIDE, KEY_STRIDE)

    def __len__(self) -> int:
        return sum(1 for _ in self)


class OuterLayout(Layout):
    """Assigns the slices that sharded relays forward to the servers.

    Each tensor or packed buffer is split into stripes, subsets of slices that one shard forwards.
    The first keeps the tensor's key; the others add multiples of KEY_STRIDE. ``outer`` maps a
    slice's ID inside a machine to its ID here, and ``inner`` maps it back.
    """

    def __init__(self, table: Table, stripes: int, **options: Any) -> None:
        parts: dict[int, _Parts] = {}

        def to_outer(key: int, number: int) -> SliceId:
            if not 0 <= number < parts[key].run.count:
                raise KeyError((key, number))
            return key + number % stripes * KEY_STRIDE, number // stripes

        def to_inner(key: int, number: int) -> SliceId:
            position, key = divmod(key, KEY_STRIDE)
            number = number * stripes + position
            if not (0 <= position < stripes and 0 <= number < parts[key].run.count):
                raise KeyError((key, number))
            return key, number

        self.inner: dict[SliceId, SliceId] = _SliceIds(to_inner)
        self.outer: dict[SliceId, SliceId] = _SliceIds(to_outer)
        self._divided = parts
        self._policies: dict[Policy, list[StripePolicy]] = {}
        super().__init__(table, stripes=stripes, **options)
        self.units = _StripedUnits(self._units, parts)
        self.unit_of = _StripedUnits(self._unit_of, parts)

    def _store(self, unit: Unit, run: Run, listed: list[tuple[Slice, int]]) -> None:
        if unit.key >= KEY_STRIDE:
            text = f"relays with shards support at most {KEY_STRIDE} tensor names"
            raise UsageError(text, hint="reuse names, or start relays with one shard")
        if unit.policy not in self._policies:
            stripes = range(self._stripe_count)
            self._policies[unit.policy] = [StripePolicy.of(unit.policy, each) for each in stripes]
        parts = self._divided[unit.key] = _Parts(unit, run, listed, self._policies[unit.policy])
        for position, slices in parts.listed.items():
            key = unit.key + position * KEY_STRIDE
            for number, slice_ in enumerate(slices, len(parts.list_run(position))):
                self.outer[unit.key, slice_.number] = (key, number)
                self.inner[key, number] = (unit.key, slice_.number)
        super()._store(parts.make(0), run, listed)

    def _select_parts(self, key: int, is_wanted: Callable[[Policy], bool]) -> list[Unit]:
        parts = self._divided[key]
        policies = enumerate(parts.policies)
        return [parts.make(position) for position, policy in policies if is_wanted(policy)]
