"""Level: what a complete round means to a server.

For the servers of a job it is the sum. For a relay it is the part of one machine, which goes on to
the servers; then ``relay/level.py`` takes the place of this class. No I/O.
"""

from __future__ import annotations

from collections.abc import Callable

from gradsum.errors import ProtocolError
from gradsum.scheduler.plan.policy import SUM, Policy
from gradsum.scheduler.plan.slicing import Unit
from gradsum.server.protocol.events import Action, FromUpstream
from gradsum.server.protocol.shard_state import ShardState
from gradsum.server.protocol.slot import CompletedRound, Slot

OnSum = Callable[[Slot, CompletedRound], None]
"""What happens to a sum that has come from the level above."""

OnStable = Callable[[Slot, int], None]
"""Tells the workers that a version is stable."""


class Level:
    """The level of the servers: no other is above it."""

    def __init__(self, state: ShardState) -> None:
        self.state = state
        self.actions: list[Action] = []

    def handle_upstream(self, event: FromUpstream, complete: OnSum, stable: OnStable) -> None:
        """News of the level above. complete, stable: what to do with such a sum."""
        raise ProtocolError(f"{type(event).__name__} for a server that is no relay")

    def reset(self) -> None:
        """A planned epoch begins: all rounds are over (E1)."""

    def on_exhausted(self) -> None:
        """Ranks have joined (E7)."""

    def complete(self, slot: Slot, policy: Policy) -> CompletedRound | None:
        """All writers have contributed to the open round. Returns the sum, if that is known now."""
        contributed = {} if slot.open is None else slot.open.contributed
        return slot.complete(self.state.members(policy, contributed), slot.roster.readers)

    def missing(self, slot: Slot, policy: Policy) -> tuple[int, ...] | None:
        """The ranks that the open round waits for; None if they are not known."""
        return slot.missing(self.state.writers(policy))

    def is_root_lost(self, policy: Policy, slice_id: tuple[int, int]) -> bool:
        """Whether the only rank that can write this slice is lost, and its round never complete."""
        plan = self.state.plan
        return policy.kind != SUM and plan is not None and policy.root not in plan.members

    def mark_consumed(self, slot: Slot, done: CompletedRound) -> bool:
        """No reader lacks this round any more. Returns whether it is stable: all have it (S4)."""
        return True

    def is_stable(self, slot: Slot, version: int) -> bool:
        """Whether a version that was complete, and is not kept any more, is stable."""
        return True

    def needs_last_sum(self, slot: Slot, unit: Unit, version: int) -> bool:
        """Whether a slice that was taken over needs its last sum back even if no reader lacks it
        (E4)."""
        return False

    def mark_stable(self, slot: Slot, version: int) -> None:
        """A rank says that a version is stable."""

    def on_reopened(self, slot: Slot, version: int, done: CompletedRound | None) -> None:
        """A slice that was taken over is open. done: its last sum, if that was needed."""
