"""RelayLevel: what a complete round means on a machine with a relay (L1-L3). No I/O.

- The sum of the machine is pushed to the slice's owner. The round stays open until the sum of all
  machines is back, which then goes to the workers.
- What a rank has contributed stays in the machine's sum, and in the number of ranks that it speaks
  for, even if the rank is lost (L3).
- A sum is acknowledged when all ranks here have used it, and called stable when it is stable above
  (L1). Until then the ranks keep it, for the successor of a lost relay or server.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from gradsum.proto import data
from gradsum.proto.data import Header
from gradsum.proto.dtypes import code_of
from gradsum.proto.limits import PROTOCOL
from gradsum.scheduler.plan.levels import absent_id
from gradsum.scheduler.plan.policy import SUM, Policy
from gradsum.scheduler.plan.slicing import Unit
from gradsum.scheduler.plan.stripes import OuterLayout
from gradsum.server.protocol.events import FromAbove
from gradsum.server.protocol.level import Level, Settle
from gradsum.server.protocol.shard_state import ShardState
from gradsum.server.protocol.slice_rounds import Done
from gradsum.server.protocol.slot import Slot
from gradsum.server.reduce.buffers import WIDER
from gradsum.server.relay.events import (
    Ask,
    GoneAbove,
    Joined,
    MissingAbove,
    PushPart,
    Reopened,
    StableAbove,
    SumAbove,
    Used,
)

if TYPE_CHECKING:
    from gradsum.server.protocol.engine import Engine
    from gradsum.server.relay.core import RelayCore

Place = tuple[int, int]
"""Key and number of a slice."""

NONE: Final = -1


class RelayLevel(Level):
    """The level inside a machine."""

    def __init__(self, state: ShardState) -> None:
        super().__init__(state)
        self.renew()

    def renew(self) -> None:
        """A planned epoch begins: all rounds are over."""
        self._stable: dict[Place, int] = {}  # the last version that is stable above
        self._used: dict[Place, Done] = {}  # used by all ranks here, not stable yet
        self._missing: dict[Place, tuple[int, tuple[int, ...]]] = {}  # version and ranks
        self._gone: set[Place] = set()

    # -- what the engine asks ------------------------------------------------------------------

    def complete(self, slot: Slot, policy: Policy) -> Done | None:
        round_ = slot.open
        if round_ is None or (policy.kind == SUM and not self.state.writers(policy)):
            return super().complete(slot, policy)  # all that it concerns are lost
        members = self.state.members(policy, round_.contributed)
        plain, present, mask, priority = slot.plain, round_.present, round_.mask, round_.priority
        done, wide = None, False
        if policy.kind == SUM:
            part = slot.lift()
            payload = None if part is None else part.payload
            wide = part is not None and part.wide
        else:  # the root is here: its machine has the value, the others get it
            done = slot.complete(members, self.state.readers(policy))
            payload = done.payload
        self.actions.append(
            PushPart(
                slot.key,
                slot.index,
                round_.version,
                priority,
                None if payload is None else memoryview(payload),
                code_of(WIDER[slot.wire] if wide else slot.wire),
                -members if plain else members,
                present,
                self._mask(slot, mask),
            )
        )
        return done

    def _mask(self, slot: Slot, mask: int) -> bytes:
        unit = self.state.unit(slot.key)
        packed = unit is not None and unit.packed
        return mask.to_bytes((len(unit.members) + 7) // 8, "little") if unit and packed else b""

    def missing(self, slot: Slot, policy: Policy) -> tuple[int, ...] | None:
        """The relay's own part may be done: then others are missing, as the servers say."""
        lifted = slot.open is not None and slot.open.lifted
        if not lifted and self._begins_here(policy):
            return super().missing(slot, policy)
        version, ranks = self._missing.get((slot.key, slot.index), (NONE, ()))
        self.actions.append(Ask(slot.key, slot.index, slot.base + 1))
        return (ranks or None) if version == slot.base + 1 else None

    def untouched(self, unit: Unit, index: int, version: int) -> None:
        """A rank asks for a broadcast of another machine."""
        if not self._begins_here(unit.policy):
            self.actions.append(Ask(unit.key, index, version))

    def orphaned(self, policy: Policy, place: Place) -> bool:
        """The servers decide that for the broadcasts of other machines: they may have the value."""
        return place in self._gone or (
            self._begins_here(policy) and super().orphaned(policy, place)
        )

    def _begins_here(self, policy: Policy) -> bool:
        """Whether rounds begin on this machine: not those of a broadcast from another one."""
        plan = self.state.plan
        return policy.kind == SUM or (plan is not None and policy.root in plan.shards[0].ranks)

    def all_used(self, slot: Slot, done: Done) -> bool:
        self.actions.append(Used(slot.key, slot.index, done.version))
        if self.is_stable(slot, done.version):
            return True
        self._used[slot.key, slot.index] = done
        return False

    def is_stable(self, slot: Slot, version: int) -> bool:
        unit = self.state.unit(slot.key)
        base = 0 if unit is None else self.state.base(unit)
        return version <= max(base, self._stable.get((slot.key, slot.index), NONE))

    def joined(self) -> None:
        plan = self.state.plan
        here = self.state.joined & (plan.peers.keys() if plan is not None else set())
        shard = 0 if plan is None else self.state.index % len(plan.shards)
        self.actions.append(Joined(tuple(absent_id(rank, shard) for rank in sorted(here))))

    def needs_last_sum(self, slot: Slot, unit: Unit, version: int) -> bool:
        """Other machines may lack the sum, and the relay that had it is lost."""
        return version > self.state.base(unit)

    def told_stable(self, slot: Slot, version: int) -> None:
        self._stable[slot.key, slot.index] = version

    def reopened(self, slot: Slot, version: int, done: Done | None) -> None:
        header = None if done is None else self._header(slot, done)
        payload = None if done is None else done.payload
        used = done is None or not done.owed
        self.actions.append(Reopened(slot.key, slot.index, version, header, payload, used))

    def _header(self, slot: Slot, done: Done) -> Header:
        """The header of a sum, as far as it says something of the sum."""
        return Header(
            data.SUM,
            PROTOCOL,
            "",
            0,
            slot.key,
            slot.index,
            done.version,
            0,
            0,
            0,
            0,
            0,
            0,
            done.priority,
            code_of(slot.wire),
            done.exponent,
            done.nbytes,
            done.members,
            done.present,
            self._mask(slot, done.mask),
            0,
        )

    # -- what comes from above -----------------------------------------------------------------

    def take(self, event: FromAbove, complete: Settle, stable: Settle) -> None:
        match event:
            case SumAbove():
                self._arrived(event, complete, stable)
            case StableAbove():
                slot = self.state.slots.get((event.key, event.slice))
                if slot is not None:
                    self._settle(slot, event.version, stable)
            case MissingAbove():
                self._missing[event.key, event.slice] = (event.version, event.ranks)
            case GoneAbove():
                self._gone.add((event.key, event.slice))

    def _arrived(self, event: SumAbove, complete: Settle, stable: Settle) -> None:
        unit, header = self.state.unit(event.key), event.header
        slot = None if unit is None else self.state.slot(unit, event.slice)
        if unit is None or slot is None or header.version <= slot.base:
            return
        owed = set(self.state.readers(unit.policy))
        done = Done.given(header.version, event.payload, header, owed)
        complete(slot, done)
        self._settle(slot, header.version - 1, stable)

    def _settle(self, slot: Slot, version: int, stable: Settle) -> None:
        """A version is stable above; so are all before it."""
        place = (slot.key, slot.index)
        self._stable[place] = max(version, self._stable.get(place, NONE))
        done = self._used.get(place)
        if done is not None and done.version <= version:
            del self._used[place]
            stable(slot, done)


class Unsure:
    """The slices that this relay has not taken over yet from a lost one: how far its ranks are is
    not known. Those of other shards count as such, too, so that they are never reported."""

    __slots__ = ("_core", "_engine")

    def __init__(self, engine: Engine, core: RelayCore) -> None:
        self._engine = engine
        self._core = core

    def __contains__(self, place: object) -> bool:
        key, index = place if isinstance(place, tuple) else (NONE, NONE)
        state, plan = self._engine.state, self._core.plan
        if plan is None or state.epoch < plan.epoch:
            return True
        if isinstance(layout := self._core.operations.layout, OuterLayout):
            key, index = layout.inner.get((key, index), (NONE, NONE))
        unit = state.unit(key)
        if unit is None or unit.slices[index].server != state.index:
            return True
        return unit.slices[index].moved and place not in self._core.resumed
