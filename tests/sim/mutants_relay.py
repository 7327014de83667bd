"""Planted bugs in relays (L1 to L4); see mutants.py."""

from __future__ import annotations

from typing import Any

from gradsum.proto import peer
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.transfer.flow_control import Links
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.server_state import ServerState
from gradsum.server.protocol.takeover import Takeover
from gradsum.server.relay.core import RelayCore
from gradsum.server.relay.level import RelayLevel, UnrecoveredSlices
from tests.sim.mutants import Mutant, Patch, carries, skip


def l1_the_divisor_counts_machines(patch: Patch) -> None:
    """Instead of the ranks that they speak for."""
    real = ServerState.members

    def members(self: ServerState, policy: Policy, contributed: Any) -> int:
        return real(self, policy, dict.fromkeys(contributed, 1))

    patch.setattr(ServerState, "members", members)


def l1_a_sum_is_acknowledged_when_the_relay_has_it(patch: Patch) -> None:
    patch.setattr(RelayCore, "immediate", True)


def l1_stable_is_said_when_the_ranks_here_have_used_a_sum(patch: Patch) -> None:
    patch.setattr(RelayLevel, "is_stable", lambda self, slot, version: version <= slot.base)


def l2_a_relay_reports_that_its_ranks_have_used_what_it_has(patch: Patch) -> None:
    """The new owner of a slice would keep nothing for them if the relay is lost, too."""
    real = Takeover.record_report

    def record(self, slot, rank, report):
        real(self, slot, rank, report._replace(used=report.version))

    patch.setattr(Takeover, "record_report", record)


def l3_the_push_speaks_for_those_who_are_left(patch: Patch) -> None:
    """And not for a lost rank whose numbers are in it."""
    real = ServerState.members

    def members(self: ServerState, policy: Policy, contributed: Any) -> int:
        plan = self.plan
        here = {p: n for p, n in contributed.items() if plan is not None and p in plan.peers}
        return real(self, policy, here)

    patch.setattr(ServerState, "members", members)


def l4_the_successor_of_a_relay_is_owed_nothing(patch: Patch) -> None:
    real = Engine._disconnect

    def disconnect(self, rank, error=None):
        real(self, rank, error)
        for slot in self.state.slots.values():
            if error is None and slot.done is not None and rank in self.plan.peers:
                slot.done.owed.discard(rank)

    patch.setattr(Engine, "_disconnect", disconnect)


def l4_the_successor_begins_at_the_fence(patch: Patch) -> None:
    """It does not ask its ranks how far they are."""
    patch.setattr(UnrecoveredSlices, "__contains__", lambda self, place: False)
    patch.setattr(RelayCore, "_reopen", lambda self, event, now: None)


def l4_a_broadcast_that_a_lost_relay_had_is_not_passed_on(patch: Patch) -> None:
    real = RelayCore._reopen

    def reopen(self: RelayCore, event: Any, now: float) -> None:
        stream = self.operations.stream(event.key)
        if stream is None or self.operations.reads(stream.unit.policy):
            real(self, event, now)

    patch.setattr(RelayCore, "_reopen", reopen)


def e4_a_rank_does_not_say_that_a_sum_is_stable(patch: Patch) -> None:
    """The successor of a relay waits for it for ever."""
    skip(patch, Links, "tell", carries(peer.Dropped))


RELAYS: dict[str, Mutant] = {
    name: value
    for name, value in list(globals().items())
    if callable(value) and name[0] in "el" and name[1:2].isdigit()
}
