"""Timeouts for replacing lost relays (L4)."""

from __future__ import annotations

from typing import Final

from gradsum.errors import PeerLost
from gradsum.proto.control import Waiting
from gradsum.proto.plans import PlanMessage
from gradsum.ranges import format_ranges
from gradsum.scheduler.members.member import PARTICIPATING, Member
from gradsum.scheduler.members.membership import Membership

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
        relays, before = self._members.relays.members, len(self._since)
        here = self._members.ranks(*PARTICIPATING)
        for machine in plan.machines:
            relay = relays.get(machine.number)
            lost = relay is None or relay.incarnation != machine.relays[-1].incarnation
            if lost and not here.isdisjoint(machine.ranks):
                self._since.setdefault(machine.number, now)
        return len(self._since) > before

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
