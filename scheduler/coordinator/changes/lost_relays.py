"""Timeouts for replacing lost relays (L4), and the heirs of a site's lost shards (L8)."""

from __future__ import annotations

from collections import Counter
from typing import Final

from gradsum.errors import PeerLost
from gradsum.proto.control import Waiting
from gradsum.proto.plans import Machine, PlanMessage
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.plan.levels import find_carriers, shards_of

REPLACED: Final = "a new relay replaced it"
"""The eviction cause for a relay whose replacement has already connected."""

HINT: Final = (
    "start the job again; if relays are started by hand, start another one within connect_timeout: "
    "gradsum server --relay"
)


class LostRelays:
    """Tracks machines without a relay. Their workers count as lost after ``limit`` seconds."""

    def __init__(self, limit: float, members: Membership) -> None:
        self._limit = limit
        self._members = members
        self._since: dict[int, float] = {}  # by the machine's number

    def detect_losses(self, plan: PlanMessage, now: float) -> bool:
        """Start a timeout for each machine whose relay is gone. Return whether any is new."""
        before, here = len(self._since), self._members.ranks(*PARTICIPATING)
        for machine in plan.machines:
            is_needed = machine.heir is None and not here.isdisjoint(machine.ranks)
            if is_needed and not self._is_running(machine):
                self._since.setdefault(machine.number, now)
        return len(self._since) > before

    def _is_running(self, shard: Machine) -> bool:
        relay = self._members.relays.members.get(shard.number)
        return relay is not None and relay.incarnation == shard.relays[-1].incarnation

    def take_inheritance(self, plan: PlanMessage, now: float) -> tuple[Machine, Machine] | None:
        """Return a site's lost shard that will not be replaced, and its heir, or None (L8).

        A replacement is awaited until the timeout, but only while its machine has workers.
        """
        if not self._since:
            return None
        workers = self._members.workers
        homes = {workers[rank].machine for rank in self._members.ranks(*PARTICIPATING)}
        for lost in plan.machines:
            if not lost.machine or lost.number not in self._since:
                continue
            if lost.machine in homes and now - self._since[lost.number] < self._limit:
                continue
            shards = shards_of(plan, lost.ranks[0])
            running = [shard for shard in shards if self._is_running(shard)]
            if running:
                loads = Counter(find_carriers(shards).values())
                del self._since[lost.number]
                return lost, min(running, key=lambda s: (s.machine not in homes, loads[s.peer]))
        return None

    def discount_pause(self, seconds: float) -> None:
        """Wait longer, since no replacement could register for this long."""
        self._since = {number: since + seconds for number, since in self._since.items()}

    def replaced(self, machine: int) -> None:
        """Cancel the relay replacement timeout of a machine."""
        self._since.pop(machine, None)

    def waiting(self, lost: str) -> Waiting:
        """Return the notice that the job is waiting for the relay described by ``lost``."""
        text = f"{lost}; its workers wait {self._limit:g} s for another one there"
        return Waiting(f"{text} (gradsum server --relay)")

    def take_timed_out(self, plan: PlanMessage, now: float) -> tuple[list[Member], PeerLost | None]:
        """Return the workers whose relay was not replaced in time, and the error to report."""
        late = {number for number, since in self._since.items() if now - since >= self._limit}
        if not late:
            return [], None
        for number in late:
            del self._since[number]
        ranks = {rank for m in plan.machines if m.number in late for rank in m.ranks}
        ranks &= self._members.ranks(*PARTICIPATING)
        workers = [self._members.workers[rank] for rank in sorted(ranks)]
        hosts = ", ".join(sorted({worker.hello.host for worker in workers}))
        listed = format_ranges(ranks)
        text = f"the relay on {hosts} was not replaced within {self._limit:g} s; rank {listed}"
        return workers, PeerLost(
            f"{text} cannot continue without it", hint=HINT
        ) if workers else None
