"""ServerState: the plan, tensor table, layout and slots of a process, and the ranks using them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from gradsum.errors import ProtocolError
from gradsum.proto.limits import MAX_RANKS
from gradsum.scheduler.plan.levels import absent_id
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import ROUND, STATE, SUM, Policy
from gradsum.scheduler.plan.slicing import Layout, Unit
from gradsum.scheduler.plan.table import Table, TensorSpec
from gradsum.server.protocol.running_slot import RunningSlot
from gradsum.server.protocol.slot import Roster, Slot

SLOT_TYPES: Final[Mapping[str, type[Slot]]] = {ROUND: Slot, STATE: RunningSlot}  # by Policy.op
SAMPLED_ROUNDS: Final = 100  # open rounds inspected for each heartbeat
MAX_STRAGGLERS: Final = 8  # peers listed in a heartbeat


class ServerState:
    """A server process's plan, tensor table and slots (per-slice sums, created on first use)."""

    def __init__(self) -> None:
        self.plan: Plan | None = None
        self.epoch = 0  # version of the current plan
        self.relays: frozenset[int] = frozenset()  # peers that represent several ranks
        self.is_deterministic = False
        self.index = -1
        self.table = Table()
        self.exhausted: set[int] = set()
        self.left: frozenset[int] = frozenset()  # ranks that left but are still in the plan
        self.parted: frozenset[int] = frozenset()  # the same, also without a running value
        self.slots: dict[tuple[int, int], Slot] = {}
        self.layout: Layout | None = None
        self._rosters: dict[Policy, Roster] = {}
        self._writers: dict[Policy, tuple[int, ...]] = {}
        self._readers: dict[Policy, tuple[int, ...]] = {}
        self._reporters: dict[Policy, set[int]] = {}

    def adopt(self, plan: Plan, index: int) -> set[int]:
        """Switch to a new plan after all ranks have paused, dropping all per-slice state (E1).

        Return the peers that are no longer in the plan.
        """
        self.slots.clear()
        gone = self._set_plan(plan)
        self.index = index
        self.layout = plan.layout(self.table)
        return gone

    def adopt_forced(self, plan: Plan) -> set[int]:
        """Switch to a plan issued after a failure, keeping the sums in progress (E2).

        Return the departed peers: lost workers, and lost relays even if they were replaced.
        """
        if self.plan is None or plan.message.lost != self.plan.message.lost:
            self.layout = plan.layout(self.table)
        return self._set_plan(plan)

    def _set_plan(self, plan: Plan) -> set[int]:
        """Store the plan and return the peers whose process it removes or replaces."""
        before, members = ({}, {}) if self.plan is None else (self.plan.peers, self.plan.members)
        gone = {
            peer
            for peer, (incarnation, _) in before.items()
            if peer not in plan.peers or plan.peers[peer].incarnation != incarnation
        }
        ended = {
            rank for rank, incarnation in members.items() if plan.members.get(rank) != incarnation
        }
        self.exhausted = {absent for absent in self.exhausted if absent % MAX_RANKS not in ended}
        if plan.reopens and not plan.follows(self.plan):
            self.exhausted = set()
        self.plan = plan
        self.epoch = plan.epoch
        self.is_deterministic = plan.message.deterministic
        self.relays = frozenset(peer for peer, each in plan.peers.items() if len(each.ranks) > 1)
        self._update_rosters()
        return gone

    def extend(self, start: int, specs: tuple[TensorSpec, ...]) -> None:
        """Append entries to the tensor table, starting at index ``start``."""
        self.table.extend(start, specs)
        if self.layout is not None:
            self.layout.extend()

    def mark_exhausted(self, ranks: set[int]) -> None:
        """Record that ranks have called ``join()``, so that sums no longer wait for them (E7)."""
        self.exhausted |= ranks
        self._update_rosters()

    def count_settled(self) -> int:
        """Return how many ranks have left, or 0 if another one still needs something here."""
        if not self.parted or self.plan is None:
            return 0
        peers = self.plan.peers
        staying = {peer for peer in peers if not self.parted.issuperset(peers[peer].ranks)}
        for slot in self.slots.values():
            if slot.open is not None or (slot.done is not None and slot.done.owed & staying):
                return 0
        return len(self.parted)

    def _update_rosters(self) -> None:
        self._rosters.clear()
        self._writers.clear()
        self._readers.clear()
        self._reporters.clear()
        for slot in self.slots.values():
            slot.roster = self._roster(slot.unit.policy)

    def _roster(self, policy: Policy) -> Roster:
        plan = self.plan
        if plan is not None and policy not in self._rosters:
            writers = self.writers(policy)
            # Workers by rank, then relays by their ranks: their IDs depend on who came first.
            order = tuple(sorted(writers, key=lambda peer: peer in plan.relays))
            self._rosters[policy] = Roster(
                # A relay's push may include ranks that have been lost since.
                may_push=frozenset(
                    peer
                    for peer, (_, ranks) in plan.peers.items()
                    if any(map(policy.writes, ranks)) and plan.carries(peer, policy)
                ),
                required=frozenset(writers),
                # Two addends give the same sum in either order.
                order=order if len(writers) > 2 else None,
                readers=self.readers(policy),
                audience=tuple(peer for peer in plan.peers if self.domain(policy, peer)),
                paced=policy.kind == SUM and not policy.ranks and SLOT_TYPES[policy.op].synchronous,
            )
        return self._rosters[policy]

    def unit(self, key: int) -> Unit | None:
        """Return the tensor or packed buffer with this key, or None if it is not known yet."""
        return self.layout.units.get(key) if self.layout else None

    def slot(self, key: int, index: int) -> Slot | None:
        """Return the summation state of a slice, or None if its tensor is not known yet.

        Raise ProtocolError if the plan does not assign the slice to this server.
        """
        slot = self.slots.get((key, index))
        if slot is not None:
            return slot
        unit = self.unit(key)
        if unit is None and self.table.tensor_key(key) >= len(self.table):
            return None
        if (
            unit is None
            or not 0 <= index < len(unit.slices)
            or unit.slices[index].server != self.index
        ):
            raise ProtocolError(
                f"slice {key}.{index} is not held by this server", tensor=self.table.name(key)
            )
        slot = self.slots[key, index] = SLOT_TYPES[unit.policy.op](
            unit, index, self.base(unit), self._roster(unit.policy)
        )
        return slot

    def base(self, unit: Unit) -> int:
        """Return the last version of a tensor or packed buffer that was summed before the last
        fence.
        """
        if self.plan is None:
            raise ProtocolError("the server has not received a plan yet")
        return self.plan.base(unit.key, self.table)

    def members(self, policy: Policy, contributed: Mapping[int, int]) -> int:
        """Return the number of ranks by which a round's sum is divided to get the mean.

        ``contributed`` maps each peer to the number of ranks in its push. These ranks count even if
        they were lost since (E3, L3), and so do exhausted ranks (E7).
        """
        if self.plan is None or policy.kind != SUM:
            return 1
        members = sum(contributed.values())
        if self.exhausted:  # all other peers have contributed
            silent = self.plan.peers.keys() - contributed
            members += sum(len(self.domain(policy, peer)) for peer in silent)
        return members

    def domain(self, policy: Policy, peer: int) -> list[int]:
        """Return the ranks of a worker or relay that take part in a tensor's sum or broadcast."""
        plan = self.plan
        if plan is None or peer not in plan.peers or not plan.carries(peer, policy):
            return []
        return [r for r in plan.peers[peer].ranks if policy.concerns(r) and r in plan.members]

    def reads(self, policy: Policy, peer: int) -> bool:
        """Return whether a peer receives a tensor's results. The sender of a broadcast does not."""
        ranks = () if self.plan is None else self.plan.peers[peer].ranks
        return any(map(policy.concerns, ranks)) and (policy.kind == SUM or policy.root not in ranks)

    def reporters(self, policy: Policy) -> set[int]:
        """Return the peers whose reports are needed to recover a lost server's slice (E4)."""
        if policy not in self._reporters:
            peers = () if self.plan is None else self.plan.peers
            self._reporters[policy] = {peer for peer in peers if self.domain(policy, peer)}
        return self._reporters[policy] - self.left

    def count_incomplete(self) -> Counter[tuple[int, int, tuple[int, ...]]]:
        """Count the incomplete slices, grouped by tensor key, version and missing peers."""
        return Counter(
            (self.table.tensor_key(slot.key), slot.base + 1, awaited)
            for slot in self.slots.values()
            if (awaited := slot.find_awaited(self.writers(slot.unit.policy))) is not None
        )

    def describe_waits(self) -> dict[str, Any]:
        """Return the number of open rounds and the stragglers that they wait for, for heartbeats.

        Each straggler is listed with the number of sampled rounds that are missing its push.
        """
        rounds = [slot for slot in self.slots.values() if slot.open is not None]
        lacking: Counter[int] = Counter()
        for slot in rounds[:SAMPLED_ROUNDS]:
            lacking.update(slot.missing(self.writers(slot.unit.policy)))
        return {
            "rounds": len(rounds),
            "awaited": {str(r): n for r, n in lacking.most_common(MAX_STRAGGLERS)},
        }

    def writers(self, policy: Policy) -> tuple[int, ...]:
        """Return the workers and relays that must push a tensor, except those out of data."""
        if policy not in self._writers and self.plan is not None:
            self._writers[policy] = tuple(
                peer
                for peer in self.plan.peers
                if any(
                    policy.writes(r)
                    and absent_id(r, self.plan.relay_index_of(peer)) not in self.exhausted
                    for r in self.domain(policy, peer)
                )
            )
        return self._writers.get(policy, ())

    def readers(self, policy: Policy) -> tuple[int, ...]:
        """Return the peers that receive each result.

        Exhausted ranks receive only broadcasts (E7). A broadcast is not sent back to
        the root's machine.
        """
        if policy not in self._readers and self.plan is not None:
            self._readers[policy] = (
                self.writers(policy)
                if policy.kind == SUM
                else tuple(
                    peer
                    for peer in self.plan.peers
                    if self.reads(policy, peer) and self.domain(policy, peer)
                )
            )
        return self._readers.get(policy, ())
