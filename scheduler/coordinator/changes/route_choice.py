"""Chooses whether a job's workers push to their relays or straight to the servers (L6).

- Relays stand by once the job sums shards or a rank has asked for that, unless its tensors need
  them. This applies only to relays that ``local=auto`` has chosen, and neither to sites nor
  in deterministic mode.
- They return when they are needed or a rank asks for them, and then stay.
- A rank that asks for the direct route waits until the plan has the route that is due, which
  may be the one through the relays.
- Any fence applies the choice. While a rank waits for it, the fence is an immediate one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from gradsum.errors import UsageError
from gradsum.proto.control import ChooseRoute, Registered
from gradsum.proto.plans import Machine, PlanMessage
from gradsum.scheduler.coordinator.changes.next_plan import frozen_reason, list_participants
from gradsum.scheduler.coordinator.changes.relay_demand import RelayDemand
from gradsum.scheduler.coordinator.members.gather import failed
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.plan.table import Table, TensorSpec

DIRECT_TIMEOUT: Final = 5.0
"""Seconds that a rank which prefers the direct route waits. After that it takes the plan's."""


class Route(NamedTuple):
    """The fields of a plan that say where workers push."""

    machines: tuple[Machine, ...]
    direct: tuple[int, ...]


class _Request(NamedTuple):
    member: Member
    message: ChooseRoute
    since: float | None = None


class RouteChoice:
    """Decides which route the next plan has, and answers the ranks that wait for it.

    ``replacement`` is the seconds for which the relays' return waits for a missing one.
    """

    def __init__(
        self, replacement: float, members: Membership, outbox: Outbox, table: Table
    ) -> None:
        self._replacement = replacement
        self._members = members
        self._outbox = outbox
        self._table = table
        self._demand = RelayDemand()
        self._counted = 0  # entries of the table that ``_demand`` includes
        self._is_asked = False  # a rank has asked for the direct route
        self._keeps_relays = False  # until the job ends
        self._requests: dict[tuple[int, int], _Request] = {}  # by incarnation and request ID
        self._is_missing_relay = False  # the relays' return waits for one of them

    def resume(self, plan: PlanMessage) -> None:
        """Restore the choice after a coordinator restart."""
        self._is_asked = self._members.relays.stand_by = bool(plan.direct)
        self._keeps_relays = bool(plan.machines and self._count().shard_bytes)

    def on_plan_adopted(self, before: PlanMessage, plan: PlanMessage) -> None:
        """Record the route of a plan that has come into force."""
        self._members.relays.stand_by = bool(plan.direct)
        if plan.direct and not before.direct:
            self._outbox.log("info", "the relays stand by: workers push straight to the servers")
        elif before.direct and plan.machines:
            self._keeps_relays = True
            self._outbox.log("info", "the relays are in use again")

    # -- the choice ---------------------------------------------------------------------------

    def _count(self) -> RelayDemand:
        if self._counted < len(self._table):
            fresh, self._counted = self._table.since(self._counted), len(self._table)
            self._demand = self._demand.add(fresh, self._shares_machine)
        return self._demand

    def _shares_machine(self, ranks: tuple[int, ...]) -> bool:
        workers = self._members.workers
        machines = [workers[rank].machine for rank in ranks if rank in workers]
        return len(set(machines)) < len(machines)

    def _prefers_direct(self, plan: PlanMessage, fresh: Sequence[TensorSpec] = ()) -> bool:
        """Return whether the job can do without relays, also with the new tensors ``fresh``."""
        if plan.deterministic or self._keeps_relays:
            return False
        demand = self._count().add(fresh, self._shares_machine)
        return (self._is_asked or demand.shard_bytes > 0) and not demand.needs_relays

    def choose(self, plan: PlanMessage) -> Route:
        """Return the route of the plan that follows ``plan`` at a fence."""
        workers = list_participants(self._members)
        machines = self._members.relays.machines(workers, plan.machines)
        if self._prefers_direct(plan) and self._are_optional(machines):
            return Route((), tuple(sorted(w.rank for w in workers if w.hello.auto_relay)))
        return Route(machines, ())

    def _are_optional(self, machines: Sequence[Machine]) -> bool:
        """Return whether ``local=auto`` has chosen the relay of every worker that has one."""
        served = {rank for machine in machines for rank in machine.ranks}
        served &= self._members.ranks(*PARTICIPATING)
        hellos = (self._members.workers[rank].hello for rank in served)
        return all(hello.auto_relay and not hello.site for hello in hellos)

    def bypasses_relays(self, plan: PlanMessage, fresh: Sequence[TensorSpec]) -> bool:
        """Return whether relays hold none of the job's tensors once ``fresh`` are registered."""
        return self._prefers_direct(plan, fresh) and self._are_optional(plan.machines)

    def is_due(self, plan: PlanMessage) -> bool:
        """Return whether the route of ``plan`` is no longer the one that the job should have."""
        if plan.direct:
            return not self._prefers_direct(plan) and not self._is_missing_relay
        return bool(plan.machines) and self.bypasses_relays(plan, ())

    # -- requests -----------------------------------------------------------------------------

    @property
    def is_awaited(self) -> bool:
        """Whether a rank waits for another route."""
        return bool(self._requests)

    @property
    def is_required(self) -> bool:
        """Whether a rank cannot continue until the relays are back."""
        return any(not request.message.direct for request in self._requests.values())

    def request(self, member: Member, message: ChooseRoute) -> None:
        """Record a rank's request, which ``answer`` replies to."""
        self._is_asked |= message.direct
        self._keeps_relays |= not message.direct
        self._requests.setdefault((member.incarnation, message.req), _Request(member, message))

    def answer(self, plan: PlanMessage, now: float) -> None:
        """Reply to the requests that are settled. No other plan than ``plan`` may be under way."""
        self._is_missing_relay = False
        is_due = self.is_awaited and self.is_due(plan)
        youngest = math.inf  # of the requests that must wait
        for key, request in list(self._requests.items()):
            if (since := request.since) is None:
                since, self._requests[key] = now, request._replace(since=now)
            if not request.member.present or self._reply(request, plan, now - since, is_due):
                del self._requests[key]
            else:
                youngest = min(youngest, now - since)
        if plan.direct and youngest < self._replacement:
            missing = self._members.relays.describe_missing(list_participants(self._members))
            self._is_missing_relay = any(missing)

    def _reply(self, request: _Request, plan: PlanMessage, seconds: float, is_due: bool) -> bool:
        """Send the reply to a request that is ``seconds`` old, or return False if it must wait."""
        rank, message, obstacle = request.member.rank, request.message, frozen_reason(self._table)
        if message.direct:
            if is_due and not obstacle and seconds < DIRECT_TIMEOUT:
                return False
        elif plan.direct and obstacle:
            text = f"the job needs its relays again, but {obstacle}"
            error = UsageError(text, hint="set GRADSUM_LOCAL=relay for all workers")
            self._outbox.worker(rank, failed(message.req, error))
            return True
        elif plan.direct:
            return False
        self._outbox.worker(rank, Registered(message.req, ()))
        return True
