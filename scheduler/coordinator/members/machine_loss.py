"""Decides how long the plan after a loss waits for the rest of that machine (E2a).

The processes of a machine fail together, but are evicted one by one, each by its own timeout.
Waiting for those that are disconnected or silent costs nothing: the plan would need them.
"""

from __future__ import annotations

import math
from typing import Final

from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership

LEAVE_GAP: Final = 0.15  # seconds between two processes of a small job that leave together


class MachineLoss:
    """Watches the processes beside lost ones. Even healthy ones count until ``gap_ends``."""

    def __init__(self, config: Config, members: Membership) -> None:
        self._config, self._members = config, members
        self._neighbors: dict[int, Member] = {}  # by incarnation
        self._ends = self._silent_before = self.gap_ends = -math.inf

    def record_loss(self, lost: Member, plan: PlanMessage, now: float) -> None:
        """Watch the other members of ``plan`` on the machine of one that is lost or has left."""
        config = self._config
        if not self.is_unfinished(now):
            self._neighbors.clear()
            self._silent_before = self.gap_ends = -math.inf
        if lost.incarnation not in self._neighbors:  # it is the first of its machine
            everyone = list(self._members.everyone())
            beside = [member for member in everyone if member.machine == lost.machine]
            if len(beside) == len(everyone):  # the job cannot outlive its only machine
                return
            used = {incarnation for _, incarnation in plan.members}
            used |= {server.incarnation for server in plan.servers}
            used |= {machine.relays[-1].incarnation for machine in plan.machines}
            self._neighbors |= {it.incarnation: it for it in beside if it.incarnation in used}
        self._ends = now + config.beat + config.reconnect + config.tick
        if lost.heard < now - config.silence:
            self._silent_before = now - config.silence
        elif lost.closed is None:  # the others have had no time to show that they follow
            self.gap_ends = now + LEAVE_GAP * config.slowdown

    def is_unfinished(self, now: float) -> bool:
        """Return whether more processes of the same machines are likely to be lost soon."""
        return now < self._ends and any(
            now < self.gap_ends or self._is_failing(member)
            for member in self._neighbors.values()
            if member.present
        )

    def _is_failing(self, member: Member) -> bool:
        return member.closed is not None or max(member.heard, member.alive) < self._silent_before


class DrainSeries:
    """Lets the servers of a machine share a fence if they begin to drain one after another."""

    def __init__(self, config: Config, members: Membership) -> None:
        self._config, self._members = config, members
        self._seen: set[int] = set()  # incarnations
        self._gap_ends = -math.inf

    def is_unfinished(self, now: float) -> bool:
        """Return whether a drain has just begun, beside a server that may follow."""
        servers = self._members.servers.values()
        draining = {each.incarnation: each.machine for each in servers if each.is_draining}
        if draining.keys() - self._seen:
            self._seen, self._gap_ends = set(draining), now + LEAVE_GAP * self._config.slowdown
        if now >= self._gap_ends or self._members.one_machine:
            return False
        machines = set(draining.values())
        return any(each.machine in machines and not each.is_draining for each in servers)
