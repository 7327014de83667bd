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
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, cast

from gradsum.errors import UsageError
from gradsum.proto.limits import MAX_RANKS
from gradsum.proto.plans import Machine
from gradsum.scheduler.plan.levels import local_server_index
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
    """One shard of a machine's relay, which has all slices of its stripes."""

    def __init__(self, shard: Machine) -> None:
        super().__init__((1.0,))
        self._server = local_server_index(shard, len(shard.relays) - 1)
        self._known = max((known for _, known, _ in shard.lost), default=0)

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
        self._shards = tuple(_ShardPool(shards[stripe % len(shards)]) for stripe in range(stripes))
        super().__init__(table, stripes=stripes, **options | {"weights": (1.0,), "lost": ()})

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


class OuterLayout(Layout):
    """Assigns the slices that sharded relays forward to the servers.

    Each tensor or packed buffer is split into stripes, subsets of slices that one shard forwards.
    The first keeps the tensor's key; the others add multiples of KEY_STRIDE. ``outer`` maps a
    slice's ID inside a machine to its ID here, and ``inner`` maps it back.
    """

    def __init__(self, table: Table, stripes: int, **options: Any) -> None:
        counts: dict[int, int] = {}  # by key: the slices of the unit's run

        def to_outer(key: int, number: int) -> SliceId:
            if not 0 <= number < counts[key]:
                raise KeyError((key, number))
            return key + number % stripes * KEY_STRIDE, number // stripes

        def to_inner(key: int, number: int) -> SliceId:
            position, key = divmod(key, KEY_STRIDE)
            number = number * stripes + position
            if not (0 <= position < stripes and 0 <= number < counts[key]):
                raise KeyError((key, number))
            return key, number

        self.inner: dict[SliceId, SliceId] = _SliceIds(to_inner)
        self.outer: dict[SliceId, SliceId] = _SliceIds(to_outer)
        self._counts = counts
        self._policies: dict[Policy, list[StripePolicy]] = {}
        super().__init__(table, stripes=stripes, **options)

    def _store(self, unit: Unit, run: Run, listed: list[tuple[Slice, int]]) -> None:
        if unit.key >= KEY_STRIDE:
            text = f"relays with shards support at most {KEY_STRIDE} tensor names"
            raise UsageError(text, hint="reuse names, or start relays with one shard")
        stripes = self._stripe_count
        if unit.policy not in self._policies:
            self._policies[unit.policy] = [StripePolicy.of(unit.policy, s) for s in range(stripes)]
        policies = self._policies[unit.policy]
        self._counts[unit.key] = run.count
        groups: dict[int, list[Slice]] = {
            (run.start + number) % stripes: [] for number in range(min(run.count, stripes))
        }
        for slice_, stripe in listed:
            groups.setdefault(stripe, []).append(slice_)
        for position, (stripe, others) in enumerate(groups.items()):
            key, numbers = unit.key + position * KEY_STRIDE, range(position, run.count, stripes)
            renumbered = self._renumber(unit.key, key, others, len(numbers)) if others else ()
            slices = Slices(run, numbers, renumbered) if numbers else renumbered
            part = Unit(key, unit.members, unit.nbytes, unit.wire, policies[stripe], slices)
            if position:
                self.units[key] = self.unit_of[key] = part
            else:
                super()._store(part, run, listed)

    def _renumber(
        self, inner: int, outer: int, slices: list[Slice], first: int
    ) -> tuple[Slice, ...]:
        """Return slices of the unit ``inner`` as those of ``outer`` from ``first`` on."""
        renumbered = []
        for number, slice_ in enumerate(slices, first):
            self.outer[inner, slice_.number] = (outer, number)
            self.inner[outer, number] = (inner, slice_.number)
            renumbered.append(Slice(number, *slice_[1:]))
        return tuple(renumbered)
