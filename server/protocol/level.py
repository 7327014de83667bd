"""The behavior that differs between a server and a relay. No I/O.

On a server, a completed round is the global sum. On a relay it is the partial sum of one machine,
which is forwarded to the servers; relay/level.py overrides the hooks for that case.
"""

from __future__ import annotations

from collections.abc import Callable

from gradsum.errors import ProtocolError
from gradsum.scheduler.plan.policy import SUM, Policy
from gradsum.scheduler.plan.slicing import Unit
from gradsum.server.protocol.events import Action, FromUpstream
from gradsum.server.protocol.server_state import ServerState
from gradsum.server.protocol.slot import CompletedRound, Slot

OnSum = Callable[[Slot, CompletedRound], None]
"""Delivers a global sum that a relay has received from the servers."""

OnStable = Callable[[Slot, int], None]
"""Notifies the workers that all readers have consumed a version."""


class Level:
    """Finalizes a server's sums. A relay overrides it to forward partial sums to the servers."""

    def __init__(self, state: ServerState) -> None:
        self.state = state
        self.actions: list[Action] = []

    def handle_upstream(self, event: FromUpstream, complete: OnSum, stable: OnStable) -> None:
        """Process an event from the upstream servers. Only a relay accepts one.

        Args:
            event: The event.
            complete: Called with each global sum that arrives.
            stable: Called with each version that all readers have consumed.
        """
        raise ProtocolError(f"{type(event).__name__} was sent to a server that is not a relay")

    def reset(self) -> None:
        """Hook for a relay to clear its state at a scheduled plan change (E1)."""

    def on_exhausted(self) -> None:
        """Hook for a relay to tell the servers which ranks called ``join()`` (E7)."""

    def complete(self, slot: Slot, policy: Policy) -> CompletedRound | None:
        """Return a slice's sum once all pushes are in, or None if a relay awaits the global sum."""
        contributed = {} if slot.open is None else slot.open.contributed
        return slot.complete(self.state.members(policy, contributed), slot.roster.readers)

    def missing(self, slot: Slot, policy: Policy) -> tuple[int, ...] | None:
        """Return the ranks that a slice's pending sum is waiting for, or None if unknown."""
        return slot.missing(self.state.writers(policy))

    def is_root_lost(self, policy: Policy, slice_id: tuple[int, int]) -> bool:
        """Return whether a broadcast slice can never complete because its root is lost."""
        return policy.kind != SUM and self.is_lost(policy.root)

    def is_lost(self, rank: int) -> bool:
        """Return whether the current plan no longer includes ``rank``."""
        return self.state.plan is not None and rank not in self.state.plan.members

    def mark_consumed(self, slot: Slot, done: CompletedRound) -> bool:
        """Record that this process's readers have consumed a sum.

        Return whether it is now stable, i.e. consumed by all readers in the job (S4).
        """
        return True

    def is_stable(self, slot: Slot, version: int) -> bool:
        """Return whether all receivers in the job have consumed a sum that this process has
        freed.
        """
        return True

    def needs_last_sum(self, slot: Slot, unit: Unit, version: int) -> bool:
        """Return whether recovering a lost process's slice requires a copy of its last sum, even
        if all of this process's receivers already have it (E4).
        """
        return False

    def mark_stable(self, slot: Slot, version: int) -> None:
        """Hook for a relay to record that all recipients have used this version of a sum."""

    def on_reopened(self, slot: Slot, version: int, done: CompletedRound | None) -> None:
        """Handle a slice that has been recovered from a lost process and accepts pushes again.

        ``done`` is its last sum, if that was fetched.
        """
