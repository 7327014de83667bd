"""The minimum of an elastic job: who starts it without the others, and its wait below that (E12).

A job is *short* while its plan has fewer than ``min_workers`` ranks. That follows from the journal,
so a restarted coordinator goes on waiting, with a new timeout.
"""

from __future__ import annotations

import math

from gradsum.errors import PeerLost
from gradsum.proto.control import Waiting
from gradsum.proto.plans import PlanMessage
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import Member, MemberState
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.nodes import is_node_ready
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.reachability import EXPIRED, EXPIRY_HINT


def list_whole_nodes(members: Membership) -> list[Member]:
    """Return the workers of the nodes whose ranks and relay are all connected, in rank order."""
    workers = [worker for _, worker in sorted(members.workers.items()) if worker.closed is None]
    connected = {worker.rank: worker for worker in members.relays.list_served(workers)}

    def is_whole(worker: Member) -> bool:
        first = worker.rank - worker.hello.node_rank
        return all(first + local in connected for local in range(worker.hello.node_size))

    return list(filter(is_whole, connected.values()))


class Shortage:
    """Holds a short job at a fence until workers join, or ``min_workers_wait`` has passed.

    Attributes:
        has_expired: Whether the ranks have been told to stop, which lets them save first.
        is_closing: Whether the coordinator is about to stop.
        error: Fails the job if its ranks cannot stop on their own.
    """

    def __init__(self, config: Config, members: Membership, outbox: Outbox) -> None:
        self.has_expired = self.is_closing = False
        self.error: PeerLost | None = None
        self._config = config
        self._members = members
        self._outbox = outbox
        self._deadline = math.inf
        self._repeat = 0.0

    @property
    def is_open(self) -> bool:
        """Whether the job was short at the last ``update``."""
        return self._deadline < math.inf

    def discount_pause(self, seconds: float) -> None:
        """Wait longer, since no worker could join for this long."""
        if not self.has_expired:
            self._deadline += seconds

    def update(self, plan: PlanMessage, now: float) -> None:
        """Begin or end the wait, according to the newest plan."""
        config, members, count = self._config, self._members, len(plan.members)
        if count >= config.min_workers:
            if self.is_open:
                self._outbox.log("info", f"the job has {count} workers again, and continues")
            self._deadline, self.has_expired = math.inf, False
        elif dict(plan.members).keys() != members.training_ranks:
            self._deadline = math.inf  # some have finished, and the rest is about to
        elif not self.is_open:
            self._deadline = now + config.min_workers_wait
            self._outbox.log("warning", self._describe_wait())
        elif now >= self._deadline:
            present = sum(worker.present for worker in members.workers.values())
            if present < config.min_workers and not self._has_loops():
                self.error = PeerLost(self._describe_expiry(), hint=EXPIRY_HINT)

    def hold(self, now: float) -> bool:
        """Return whether the ranks must stay at the fence that they have reached, and say why."""
        if not self.is_open or self._has_change():
            return False
        if now < self._deadline:
            workers = (self._members.workers[rank] for rank in self._members.training_ranks)
            if self.is_closing or any(worker.report.signaled for worker in workers):
                return False  # the script has to run to act on the signal
            if now >= self._repeat:
                self._repeat = now + self._config.waiting_every
                self._outbox.workers(Waiting(self._describe_wait()))
            return True
        text = self._describe_expiry()
        if self.has_expired or not self._has_loops():
            self.error = PeerLost(text, hint=EXPIRY_HINT)
            return True
        self.has_expired = True
        self._outbox.log("error", text)
        self._outbox.workers(Waiting(text))
        return False

    def _has_loops(self) -> bool:
        members = self._members
        return all(members.workers[rank].report.loops for rank in members.training_ranks)

    def _has_change(self) -> bool:
        """Return whether a node is ready to join, or asks to leave."""
        members, workers = self._members, self._members.workers
        return any(workers[rank].report.leaves for rank in members.training_ranks) or any(
            is_node_ready(members, workers[rank]) for rank in members.ranks(MemberState.JOINING)
        )

    def _describe_count(self) -> str:
        count = len(self._members.training_ranks)
        return f"workers left: {count}, needed: {self._config.min_workers} (--min-workers)"

    def _describe_wait(self) -> str:
        limit = self._config.min_workers_wait
        return f"{self._describe_count()}; waiting up to {limit:g} s for more (min_workers_wait)"

    def _describe_expiry(self) -> str:
        missing = format_ranges(set(range(self._config.workers)) - self._members.training_ranks)
        return (
            f"{EXPIRED}: worker rank {missing} was not replaced within "
            f"{self._config.min_workers_wait:g} s; {self._describe_count()}"
        )
