"""Keeps a coordinator that hears nobody from evicting the members of a running job (E17).

Either all of them have vanished, or the coordinator is cut off and they train on. It finds out when
it hears any worker, server or relay again, which may also be idle or belong to another job. The
members then get the time that a connection needs to recover.

Commands such as ``gradsum status`` prove nothing, since they may run on the coordinator's machine.
Nor does a server on that machine, if all workers are elsewhere. A worker there does count: it waits
for the others, and a coordinator that waited too would leave it unaware of their loss.
"""

from __future__ import annotations

import math
from typing import Final

from gradsum.proto.control import Hello
from gradsum.proto.member_protocol import MAX_HELLO_INTERVAL
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.leases import USUAL_HEARTBEATS, USUAL_LEASE
from gradsum.scheduler.coordinator.members.member import WORKER, Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.waits import extend_timeout

LONG_GAP: Final = MAX_HELLO_INTERVAL + 1.0  # seconds in which every waiting process is heard


class CutOffWatch:
    """Follows the gaps in which the coordinator hears nobody, and excuses members for them."""

    def __init__(self, config: Config, members: Membership, outbox: Outbox) -> None:
        self._config, self._members, self._outbox = config, members, outbox
        self._return_time = max(USUAL_LEASE, USUAL_HEARTBEATS * config.heartbeat)
        self._contact = -math.inf  # when any process was last heard
        self._long_gap_ended = -math.inf
        self._gap_began: float | None = None  # of the current gap
        self._gap_ended = -math.inf  # of the last gap that has given the members more time
        self._excused_until = -math.inf
        self._exited_before = -math.inf  # the gap does not explain a connection closed by then
        self._has_warned = False
        self._is_job_remote = False  # a job runs, and has no worker on the coordinator's machine

    @property
    def _quiet(self) -> float:
        """Seconds without any message that count as a gap. No lease expires that early."""
        config = self._config
        return max(min(config.silence, config.lease / 2), 2 * config.beat, 2 * config.tick)

    def _is_local(self, process: Hello) -> bool:
        return bool(process.machine) and process.machine == self._config.machine

    def _proves_contact(self, process: Hello) -> bool:
        """Return whether hearing this process shows that the job can reach the coordinator."""
        return process.role == WORKER or not (self._is_job_remote and self._is_local(process))

    def record_contact(self, now: float, sender: Hello | None = None) -> None:
        """Record that the coordinator has heard a worker, server or relay of any job."""
        if sender is not None and not self._proves_contact(sender):
            return
        if LONG_GAP < now - self._contact < math.inf:
            self._long_gap_ended = now
        self._contact = max(self._contact, now)

    def record_reset(self) -> None:
        """Record that the connections of all members have closed at once.

        That is what the death of a whole job looks like. But the operator's servers do not die with
        a job, so their connections suggest a fault of a proxy or firewall.
        """
        if self._config.is_launched or self._config.runs_once:
            return
        hellos = [server.hello for server in self._members.servers.values()]
        if any(not hello.owner and not hello.serves_once for hello in hellos):
            self._gap_began, self._exited_before = self._contact, -math.inf

    def update(self, now: float, *, protects: bool) -> None:
        """Begin or end a gap. ``protects`` says whether a job runs that could outlast one."""
        limit = extend_timeout(self._config.busy, self._members.workers.values())
        self._is_job_remote = protects and self.find_limit() > 0
        if not protects or now - self._contact > limit:
            self._gap_began, self._excused_until, self._has_warned = None, -math.inf, False
            return
        if self._gap_began is not None and self._contact > self._gap_began:
            self._end_gap(self._contact - self._gap_began)
        if self._gap_began is None and now - self._contact > self._quiet:
            self._gap_began = self._contact
            if self._contact >= self._excused_until:
                self._exited_before = self._contact + self._quiet
        if self._gap_began is not None and now - self._gap_began > self._config.lease:
            self._warn(limit)

    def find_limit(self) -> float:
        """Return for how long this coordinator would wait for the job if its machine were cut off.

        It would still hear a worker on that machine, and so evict the others as usual.
        """
        config, members = self._config, self._members
        if not config.machine or config.is_launched:
            return 0.0
        if any(self._is_local(worker.hello) for worker in members.workers.values()):
            return 0.0
        return extend_timeout(config.busy, members.workers.values())

    def _warn(self, limit: float) -> None:
        if not self._has_warned:
            self._has_warned = True
            text = (
                f"no process has been heard for {self._config.lease:g} s, so this coordinator may "
                f"be cut off: it evicts nobody until it hears one again, for up to {limit:g} s"
            )
            self._outbox.log("warning", text)

    def _end_gap(self, seconds: float) -> None:
        # A process that only repeats its Hello leaves short gaps, which must not add up.
        heard = (each for each in self._members.everyone() if each.heard > self._gap_ended)
        was_heard = any(self._proves_contact(member.hello) for member in heard)
        if seconds > LONG_GAP or (seconds > self._quiet and was_heard):
            # TCP doubles its pauses, so a connection can take as long again to recover.
            grace = min(self._return_time, 2 * seconds) + self._config.beat
            self._gap_ended, self._excused_until = self._contact, self._contact + grace
        if self._has_warned:
            text = f"a process is heard again after {seconds:.0f} s; waiting for the job's members"
            self._outbox.log("info", text)
        self._gap_began, self._has_warned = None, False

    def is_in_doubt(self, now: float) -> bool:
        """Return whether the coordinator may be cut off, or its members may still be returning."""
        return self._gap_began is not None or now < self._excused_until

    def has_listened(self, now: float) -> bool:
        """Return whether every living member could have reached the coordinator by now.

        Unlike ``is_in_doubt``, this also covers a coordinator that was suspended.
        """
        return not self.is_in_doubt(now) and now - self._long_gap_ended >= self._return_time

    def excuses(self, member: Member, now: float) -> bool:
        """Return whether a gap explains why a member is silent or disconnected."""
        if member.closed is not None and member.peer and member.closed <= self._exited_before:
            return False
        if self._gap_began is not None:
            return True
        # The last messages of its old connection may arrive just before that closes.
        steady_for = member.heard - max(member.back, self._gap_ended)
        return now < self._excused_until and steady_for < self._config.silence

    def awaits_member(self, now: float) -> bool:
        """Return whether some member is excused, so that the members' reports are incomplete."""
        if not self.is_in_doubt(now):
            return False
        return any(self.excuses(member, now) for member in self._members.everyone())
