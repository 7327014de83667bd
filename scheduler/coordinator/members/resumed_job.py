"""Waits for the members of a job that a restarted coordinator has read from its journal (E18b).

The journal cannot tell whether they have exited meanwhile, or are only out of reach. So a job of
which no worker is back keeps all its members, but makes way for any job that needs its place. Once
a worker is back, the other members get as long as the job would have waited for them anyway.
"""

from __future__ import annotations

import math

from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.leases import USUAL_HEARTBEATS, USUAL_LEASE
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership


class ResumedJob:
    """Excuses the members that have not reconnected since the restart, and so have no ``peer``.

    A launcher restarts its coordinator within a second, and for its own job only. So none of this
    applies to that one.
    """

    def __init__(self, config: Config, members: Membership) -> None:
        self._config = config
        self._members = members
        self._excused_until = -math.inf

    @property
    def return_time(self) -> float:
        """Seconds within which a member that can reach the coordinator has reconnected."""
        config = self._config
        usual = max(USUAL_LEASE, USUAL_HEARTBEATS * config.heartbeat)
        return min(config.lease, usual * config.slowdown)

    @property
    def awaits_workers(self) -> bool:
        """Whether the coordinator has a job from its journal, of which no worker is back."""
        workers = self._members.workers.values()
        if self._config.is_launched or not workers:
            return False
        return not any(worker.peer for worker in workers)

    def update(self, now: float) -> None:
        """Note the time, from which the members' time to return counts once a worker is back."""
        if self.awaits_workers:
            self._excused_until = now + self.return_time

    def excuses(self, member: Member, now: float) -> bool:
        """Return whether the job goes on waiting for a member that has not reconnected."""
        if member.peer or self._config.is_launched or self._members.outdated:
            return False
        absence = now - member.heard
        if absence > self._config.busy:
            return False
        if now < self._excused_until:
            return True
        return absence <= self._members.patience and not self._is_replaceable(member)

    def _is_replaceable(self, member: Member) -> bool:
        """Return whether a server or relay is not on a machine whose workers are missing too."""
        if member.is_worker:
            return False
        missing = (each for each in self._members.workers.values() if each.present)
        return not any(each.machine == member.machine and not each.peer for each in missing)

    def awaits_server(self, now: float) -> bool:
        """Return whether a server is excused, and so cannot have acknowledged the plan."""
        return any(self.excuses(server, now) for server in self._members.servers.values())
