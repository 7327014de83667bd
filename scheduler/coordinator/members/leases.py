"""Decides how long a job waits for members that are silent (E9c).

- A job that cannot continue without a member may wait for it beyond the usual lease: for a
  ``lease`` that was raised, or for the script's timeout if the workers ask for that.
- It does not wait longer for a server that others can replace, unless workers are silent as well.
  Then the cause is probably the network, and nothing is gained by dropping the server.
"""

from __future__ import annotations

import math
from typing import Final

from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import SERVER, Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.waits import extend_timeout

USUAL_LEASE: Final = 10.0  # seconds
USUAL_HEARTBEATS: Final = 20  # intervals after which a silent connection is closed


class Leases:
    """Keeps ``Membership.patience`` current, and knows each member's lease."""

    def __init__(self, config: Config, members: Membership) -> None:
        self._config, self._members = config, members
        self._usual = min(config.lease, max(USUAL_LEASE, USUAL_HEARTBEATS * config.heartbeat))
        self._outage_seen = -math.inf

    def update(self, now: float) -> None:
        """Follow the workers' timeouts, and note whether the job is in an outage."""
        config, members = self._config, self._members
        workers = [worker for worker in members.workers.values() if worker.present]
        is_asked = any(worker.report.extends_lease for worker in workers)
        if is_asked and not config.elastic and not config.is_lease_given:
            members.patience = extend_timeout(config.busy, workers)
        else:
            members.patience = config.lease if config.lease > self._usual else 0.0
        if not members.patience:
            return
        relays = [member for member in members.list_working() if member.is_relay]
        is_sender_silent = any(self._is_silent(sender, now) for sender in (*workers, *relays))
        has_server = not all(self._is_silent(each, now) for each in members.servers.values())
        if is_sender_silent or not has_server:
            self._outage_seen = now

    def _is_silent(self, member: Member, now: float) -> bool:
        return now - max(member.heard, member.alive) > self._config.silence

    def has_recent_outage(self, now: float) -> bool:
        """Return whether the job waits for silent members, or they are still reconnecting."""
        return now - self._outage_seen <= self._usual

    def find_lease(self, member: Member, now: float) -> float:
        """Return the seconds of silence after which a member is evicted."""
        members, lease = self._members, self._config.lease
        if not members.patience:
            return lease
        is_replaceable = member.hello.role == SERVER and not members.left
        if not is_replaceable or self.has_recent_outage(now):
            return members.patience
        workers = members.workers.values()
        if lease > self._usual and any(worker.machine == member.machine for worker in workers):
            return lease
        return self._usual

    def find_reconnect_time(self, member: Member, closed: float) -> float:
        """Return the seconds that a member has to return after its connection has closed.

        A process that is cut off closes its connection and opens another. The coordinator learns
        of the first only when the network is back, and the second takes a few seconds more.
        """
        members, last_heard = self._members, max(member.heard, member.alive)
        was_silent = closed - last_heard > self._config.silence
        if not (members.patience and was_silent):
            return self._config.reconnect
        was_reachable = any(
            other.machine == member.machine
            and other.back < last_heard
            and not self._is_silent(other, closed)
            for other in members.everyone()
        )
        return self._config.reconnect if was_reachable else self._usual
