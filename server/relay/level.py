"""The handling of completed rounds on a relay (L1-L3). No I/O.

- The machine's partial sum is pushed to the slice's server. The round stays open until the global
  sum returns, which is then sent to the workers.
- A rank's contribution stays in the partial sum and in its rank count even if the rank is lost
  (L3).
- A sum is acknowledged once all local ranks have consumed it, and is announced as stable once the
  server says so (L1). Until then the ranks retain it, in case a relay or server fails.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from gradsum.proto.dtypes import code_of
from gradsum.scheduler.plan.levels import absent_id
from gradsum.scheduler.plan.policy import SUM, Policy
from gradsum.scheduler.plan.slicing import Unit
from gradsum.scheduler.plan.stripes import OuterLayout, SliceId
from gradsum.server.protocol.events import FromUpstream
from gradsum.server.protocol.level import Level, OnStable, OnSum
from gradsum.server.protocol.server_state import ServerState
from gradsum.server.protocol.slot import CompletedRound, Slot
from gradsum.server.reduce.buffers import WIDER
from gradsum.server.relay.events import (
    PushPartialSum,
    QueryRound,
    RanksExhausted,
    Reopened,
    SumConsumed,
    UpstreamMissing,
    UpstreamRootLost,
    UpstreamStable,
    UpstreamSum,
)

if TYPE_CHECKING:
    from gradsum.server.protocol.engine import Engine
    from gradsum.server.relay.core import RelayCore


NONE: Final = -1


class RelayLevel(Level):
    """Forwards a machine's partial sums to the servers, and global sums to its workers."""

    def __init__(self, state: ServerState) -> None:
        super().__init__(state)
        self.reset()

    def reset(self) -> None:
        """Clear what is known about each slice's global sum, at a scheduled plan change."""
        self._stable: dict[SliceId, int] = {}  # the last version that is stable upstream
        self._used: dict[SliceId, CompletedRound] = {}  # used by all ranks here, not stable yet
        self._missing: dict[SliceId, tuple[int, tuple[int, ...]]] = {}  # version and ranks
        self._gone: set[SliceId] = set()

    # -- hooks for the engine ------------------------------------------------------------------

    def complete(self, slot: Slot, policy: Policy) -> CompletedRound | None:
        round_ = slot.open
        if round_ is None or (policy.kind == SUM and not slot.roster.required):
            return super().complete(slot, policy)  # all of its ranks are lost
        members = self.state.members(policy, round_.contributed)
        wants_sum = slot.wants_sum  # which completing the slot resets
        done, wide = None, False
        if policy.kind == SUM:
            part = slot.take_partial_sum()
            payload = None if part is None else part.payload
            wide = part is not None and part.wide
        else:  # the root is here: its machine has the value, the others get it
            done = slot.complete(members, self.state.readers(policy))
            payload = done.payload
        self.actions.append(
            PushPartialSum(
                key=slot.key,
                slice=slot.index,
                version=round_.version,
                priority=round_.priority,
                payload=None if payload is None else memoryview(payload),
                encoding=code_of(WIDER[slot.wire]) if wide else slot.encoding,
                members=-members if wants_sum else members,
                present=round_.present,
                mask=round_.mask.to_bytes(slot.mask_bytes, "little"),
                is_strict=round_.is_strict,
            )
        )
        return done

    def missing(self, slot: Slot, policy: Policy) -> tuple[int, ...] | None:
        """Return the missing local ranks or, if there are none, those that the server reported."""
        forwarded = slot.open is not None and slot.open.forwarded
        if not forwarded and self._begins_here(policy):
            return super().missing(slot, policy)
        version, ranks = self._missing.get((slot.key, slot.index), (NONE, ()))
        self.actions.append(QueryRound(slot.key, slot.index, slot.base + 1))
        return (ranks or None) if version == slot.base + 1 else None

    def is_root_lost(self, policy: Policy, slice_id: SliceId) -> bool:
        """Return whether a broadcast can never complete because its root is lost.

        For a remote root the server decides, since it may already have the data.
        """
        return slice_id in self._gone or (
            self._begins_here(policy) and super().is_root_lost(policy, slice_id)
        )

    def _begins_here(self, policy: Policy) -> bool:
        """Return whether local ranks push this tensor, i.e. it is not a remote broadcast."""
        plan = self.state.plan
        return policy.kind == SUM or (plan is not None and policy.root in plan.shards[0].ranks)

    def mark_consumed(self, slot: Slot, done: CompletedRound) -> bool:
        self.actions.append(SumConsumed(slot.key, slot.index, done.version))
        if self.is_stable(slot, done.version):
            return True
        self._used[slot.key, slot.index] = done
        return False

    def is_stable(self, slot: Slot, version: int) -> bool:
        known = self._stable.get((slot.key, slot.index), NONE)
        return version <= known or version <= slot.start

    def on_exhausted(self) -> None:
        plan = self.state.plan
        here = self.state.exhausted & (plan.peers.keys() if plan is not None else set())
        shard = 0 if plan is None else self.state.index % len(plan.shards)
        self.actions.append(RanksExhausted(tuple(absent_id(rank, shard) for rank in sorted(here))))

    def needs_last_sum(self, slot: Slot, unit: Unit, version: int) -> bool:
        """Return whether a replacement relay must fetch a slice's last sum from a local worker.

        It must if a sum was completed since the last fence, because other
        machines may need it.
        """
        return version > self.state.base(unit)

    def mark_stable(self, slot: Slot, version: int) -> None:
        self._stable[slot.key, slot.index] = version

    def on_reopened(self, slot: Slot, version: int, done: CompletedRound | None) -> None:
        # As in _deliver_sum, the sum before is stable. An exhausted rank may still wait to hear it.
        if slot.unit.policy.kind == SUM and not self.is_stable(slot, version - 1):
            self.mark_stable(slot, version - 1)
        header = None if done is None else slot.make_header(done, self.state.epoch)
        payload = None if done is None else done.payload
        used = done is None or not done.owed
        self.actions.append(Reopened(slot.key, slot.index, version, header, payload, used))

    # -- events from upstream -----------------------------------------------------------------

    def handle_upstream(self, event: FromUpstream, complete: OnSum, stable: OnStable) -> None:
        match event:
            case UpstreamSum():
                self._deliver_sum(event, complete, stable)
            case UpstreamStable():
                slot = self.state.slots.get((event.key, event.slice))
                if slot is not None:
                    self._apply_stable(slot, event.version, stable)
            case UpstreamMissing():
                self._missing[event.key, event.slice] = (event.version, event.ranks)
            case UpstreamRootLost():
                self._gone.add((event.key, event.slice))

    def _deliver_sum(self, event: UpstreamSum, complete: OnSum, stable: OnStable) -> None:
        slot, header = self.state.slot(event.key, event.slice), event.header
        if slot is not None and header.version > slot.base:
            complete(
                slot,
                CompletedRound.from_header(
                    header.version, event.payload, header, set(slot.roster.readers)
                ),
            )
            self._apply_stable(slot, header.version - 1, stable)

    def _apply_stable(self, slot: Slot, version: int, stable: OnStable) -> None:
        """Record that all machines have consumed a version, and notify the local ranks.

        The notification is postponed while a local rank still needs the sum.
        """
        slice_id = (slot.key, slot.index)
        if version <= self._stable.get(slice_id, NONE):
            return
        self._stable[slice_id] = version
        if slice_id in self._used and self._used[slice_id].version <= version:
            del self._used[slice_id]
        if slot.done is None or slot.done.version != version:
            stable(slot, version)


class UnrecoveredSlices:
    """The set of slices whose progress this relay has not yet recovered from a lost relay.

    It includes the slices of other relay processes, so that this one never reports them.
    """

    def __init__(self, engine: Engine, core: RelayCore) -> None:
        self._engine = engine
        self._core = core

    def __contains__(self, slice_id: object) -> bool:
        key, index = slice_id if isinstance(slice_id, tuple) else (NONE, NONE)
        state, plan = self._engine.state, self._core.plan
        if plan is None or state.epoch < plan.epoch:
            return True
        if isinstance(layout := self._core.operations.layout, OuterLayout):
            key, index = layout.inner.get((key, index), (NONE, NONE))
        unit = state.unit(key)
        if unit is None or unit.slices[index].server != state.index:
            return True
        return unit.slices[index].moved and slice_id not in self._core.resumed
