"""Failure detector: finds members that are silent, disconnected, or cannot reach each other.

- A disconnected member must reconnect within one heartbeat interval, and a silent member must send
  a heartbeat before its lease expires. If all connections close at once and some come back, the
  cause was on the coordinator's side, such as a load balancer: the rest get four times as long.
- A silent member is probed through its pulse connection, which responds without taking the GIL. If
  the pulse answers, the process is busy, not lost, and has until ``stall_timeout``.
- If the coordinator was busy or paused, members are judged as of the time when the check was due:
  later messages may not have been read yet.
- A coordinator that hears nobody may be cut off itself, and evicts nobody; see cut_off.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from gradsum.errors import Unreachable
from gradsum.proto.control import HeartbeatReply, Pulse, Waiting
from gradsum.proto.plans import PlanMessage
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.departures import Departures
from gradsum.scheduler.coordinator.job_phases import JobPhase, JobPhases
from gradsum.scheduler.coordinator.members.closed_machines import (
    ClosedServer,
    ClosedServerWatch,
    find_closed_servers,
    find_untried,
    has_no_open_server,
)
from gradsum.scheduler.coordinator.members.cut_off import CutOffWatch
from gradsum.scheduler.coordinator.members.gather import failed
from gradsum.scheduler.coordinator.members.hangs import Hang, find_hang
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.leases import Leases
from gradsum.scheduler.coordinator.members.left_out_servers import LeftOutServers
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.nodes import find_hung_workers, find_stuck_newcomers
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.reachability import (
    OPEN_PORTS,
    Partition,
    find_partitions,
    format_hosts,
)
from gradsum.scheduler.coordinator.members.silent_job import SilentJob
from gradsum.scheduler.coordinator.members.sites import REACH_HINT, find_site_partitions
from gradsum.scheduler.coordinator.members.spare_servers import SpareServers, explain_eviction
from gradsum.scheduler.coordinator.members.waits import extend_timeout

OUTAGE_FACTOR: Final = 4  # times the usual time to reconnect, after all connections have closed
TIMER_SLACK: Final = 0.05  # seconds by which a check of an idle coordinator may be late
BUSY_CAUSE: Final = (
    "its process is alive, but a call probably holds Python's interpreter lock "
    "(json.load or pickle.load of a large file, a tokenizer)"
)


def _add_place(worker: Member, cause: str) -> str:
    """Begin the cause of an eviction with the place at which the worker hangs, if that is known."""
    return cause if worker.place is None else f"it is in {worker.place}; {cause}"


class FailureDetector:
    """Detects failed workers, servers and relays by heartbeats and probes, and evicts them."""

    def __init__(
        self,
        config: Config,
        members: Membership,
        outbox: Outbox,
        phases: JobPhases,
        departures: Departures,
        make_nonce: Callable[[], bytes],
    ) -> None:
        self.spares = SpareServers(members)
        self.left_out = LeftOutServers(members, outbox, make_nonce)
        self.cut_off = CutOffWatch(config, members, outbox)
        self.silence = SilentJob(config, members, self.cut_off)
        self._closed = ClosedServerWatch(config)
        self._config = config
        self._members = members
        self._outbox = outbox
        self._phases = phases
        self._departures = departures
        self._make_nonce = make_nonce
        self._leases = Leases(config, members)
        self._probes: dict[bytes, tuple[Member, bytes]] = {}  # by pulse ID, with the pending nonce
        self._outage_ends = -math.inf
        self._checked = math.inf  # the time of the last check
        self._connected: list[Member] = []  # as of the last search; the last one is checked first
        self._has_named_hang = False

    # -- heartbeats and probes -----------------------------------------------------------------

    def record_message(self, member: Member, now: float) -> None:
        """Record that ``member`` sent a message: reset its liveness timeout and cancel any
        probe.
        """
        silent = now - member.heard
        if member.told == "busy" or (member.told and self._members.patience):
            self._outbox.log("info", f"{member.title} is back after {silent:.1f} s")
        if silent > self._config.silence:
            member.back = now
        member.heard, member.alive, member.told = now, -math.inf, ""
        if member.hello.pulse in self._probes:
            self._probes[member.hello.pulse] = (member, b"")

    def record_disconnect(self, now: float) -> None:
        """Extend the time to reconnect if the connections of all members have just closed."""
        if self._is_anyone_connected():
            return
        config = self._config
        recent, members = now - config.reconnect, self._members.everyone()
        if all(member.closed is not None and member.closed > recent for member in members):
            self._outage_ends = now + min(OUTAGE_FACTOR * config.reconnect, config.lease)
            if self._is_protected():
                self.cut_off.record_reset()

    def _is_protected(self) -> bool:
        """Return whether a job runs that outlasts the coordinator's absence.

        With ``--failover``, another coordinator takes over instead. Members of another protocol,
        from the journal of an old release, would keep every new process out meanwhile.
        """
        if self._members.outdated:
            return False
        return self._phases.phase is JobPhase.RUNNING and not self._phases.has_failover

    def announce_outage_limit(self) -> None:
        """Tell the members of a new or resumed job how long to wait for this coordinator (E17a).

        A cut may begin before the next check, and before their next heartbeats.
        """
        members = self._members
        members.outage_limit = self._find_outage_limit()
        if members.outage_limit > members.patience:
            reply = HeartbeatReply(0, 0, 0, (), members.outage_limit)
            self._outbox.workers(reply)
            self._outbox.servers(reply)

    def _find_outage_limit(self) -> float:
        """Return for how long members should wait for this coordinator if it falls silent.

        Before the start it evicts them, but they can register again.
        """
        is_starting = self._phases.phase in (JobPhase.WAITING, JobPhase.PLANNING)
        if self._is_protected() or (is_starting and not self._phases.has_failover):
            return max(self._members.patience, self.cut_off.find_limit())
        return self._members.patience

    def _is_anyone_connected(self) -> bool:
        connected, members = self._connected, self._members
        while connected:
            if connected[-1].closed is None and members.holds(connected[-1].token):
                return True
            connected.pop()
        connected += [member for member in members.everyone() if member.closed is None]
        return bool(connected)

    def record_probe_reply(self, peer: bytes, message: Pulse, now: float) -> None:
        """Mark a process as alive if its reply matches the nonce of the pending liveness probe."""
        if peer not in self._probes:
            self._outbox.reject_message(peer, "unrequested Pulse")
            return
        member, nonce = self._probes[peer]
        if nonce and message.nonce == nonce:
            member.alive = now
            self._probes[peer] = (member, b"")

    def _probe(self, member: Member) -> None:
        """Send a liveness probe.

        The nonce is reused until it is answered, so probes that queue up in a stopped process count
        only once.
        """
        pulse = member.hello.pulse
        if pulse:
            _, nonce = self._probes.get(pulse, (member, b""))
            self._probes[pulse] = (member, nonce or self._make_nonce())
            self._outbox.peer(pulse, Pulse(self._probes[pulse][1]))

    # -- eviction ------------------------------------------------------------------------------

    def check_liveness(self, due: float | None, now: float) -> None:
        """Probe the members that are silent or disconnected, and evict those that have failed.

        ``due`` is the time at which this check was scheduled.
        """
        as_of = now if due is None else min(now, due + TIMER_SLACK)
        self._probes = {pulse: asked for pulse, asked in self._probes.items() if asked[0].present}
        for member, unanswered in self._probes.values():
            if not unanswered:  # it was not probed in this time
                member.alive = min(now, member.alive + now - as_of)
        self._leases.update(as_of)
        self.cut_off.update(as_of, protects=self._is_protected())
        self._members.outage_limit = self._find_outage_limit()
        self.silence.resumed.update(as_of)
        is_deaf = self.cut_off.awaits_member(as_of) or self.silence.resumed.awaits_server(as_of)
        deaf_since = self._checked if is_deaf else as_of
        self._phases.discount_pause(now - min(deaf_since, as_of))
        self._checked = now
        recent = now - min(self._config.silence, self._config.lease)
        suspects = [m for m in self._members.everyone() if m.closed is not None or m.heard < recent]
        # A launcher ends the neighbors of a dead worker, so the first to close is the cause.
        suspects.sort(key=lambda m: (m.closed or 0.0) if m.is_worker else math.inf)
        phases = self._phases
        if phases.job is not None and phases.phase is JobPhase.RUNNING:
            phases.job.watch_hangs(now)
        for member in suspects:
            self._check(member, as_of, now)
        if phases.phase in (JobPhase.IDLE, JobPhase.FAILED) or phases.has_failover:
            self.silence.clear()
        else:
            self.silence.update(None if phases.job is None else phases.job.plans.current, as_of)

    def _check(self, member: Member, as_of: float, now: float) -> None:
        """Evict a member if it has failed.

        It has failed if it does not reconnect, is silent for longer than the lease timeout, or
        answers probes but sends no heartbeats for longer than ``stall_timeout``.
        """
        config, silent = self._config, as_of - member.heard
        if not member.present:  # the eviction of another member ended the job
            return
        lease = self._leases.find_lease(member, as_of)
        closed = self._has_stayed_away(member, as_of)
        if self.cut_off.excuses(member, as_of) or self.silence.resumed.excuses(member, as_of):
            self._probe(member)
            self._warn_if_silent(member, silent, lease, now)
        elif member.busy and silent > config.busy and silent > self._find_busy_limit(member):
            text = f"it has been silent for {silent:.0f} s, longer than stall_timeout allows: "
            self._departures.lose(member, text + BUSY_CAUSE, now)
        elif closed and as_of - member.alive >= config.silence and not self._is_recovering(as_of):
            away = "it has not reconnected since the coordinator was restarted"
            self._departures.lose(member, "its connection closed" if member.peer else away, now)
        elif member.closed is None and as_of - max(member.heard, member.alive) > lease:
            text = f"no heartbeat for {silent:.1f} s, lease {lease:g} s: "
            self._departures.lose(member, text + "it is suspended, hung or unreachable", now)
        else:
            self._probe(member)
            self._warn_if_silent(member, silent, lease, now)

    def _has_stayed_away(self, member: Member, now: float) -> bool:
        """Return whether a member's connection has closed, and it is too late to reconnect."""
        closed = member.closed
        if closed is None or now - closed < self._config.reconnect:
            return False
        return not member.peer or now - closed >= self._leases.find_reconnect_time(member, closed)

    def _find_busy_limit(self, member: Member) -> float:
        workers = self._members.workers.values() if member.is_worker else ()
        return extend_timeout(self._config.busy, workers)

    def _is_recovering(self, now: float) -> bool:
        """Return whether members are reconnecting after all of their connections have closed."""
        return now < self._outage_ends and self._is_anyone_connected()

    def _warn_if_silent(self, member: Member, silent: float, lease: float, now: float) -> None:
        """Warn once about a silent member, after its liveness probe has had time to return."""
        if member.is_relay and self._members.relays.stand_by:
            return
        if member.is_worker and member.busy and self._phases.phase is JobPhase.FAILED:
            return  # its heartbeats end with the job
        config = self._config
        found = "busy" if member.busy else "silent"
        grace = config.silence + (config.beat if member.hello.pulse else 0.0)
        if member.busy:  # pauses that recur, as for garbage collection, must be longer each time
            grace *= 2 ** min(member.pauses, 4)
        if silent <= grace or found == member.told or member.told == "busy":
            return
        member.told = found
        text = f"no heartbeat from {member.title} for {silent:.1f} s"
        if member.busy:
            member.pauses += 1
            limit = self._find_busy_limit(member)
            text += f": {BUSY_CAUSE}. The job waits for it, up to {limit:g} s (stall_timeout)"
        elif lease == self._members.patience:
            text += f": it is suspended or unreachable. The job waits for it, up to {lease:g} s"
        self._phases.log_trouble(found, member, text, now)

    def check_progress(self, now: float) -> None:
        """Evict a node whose training thread hangs, while its process still responds (E11)."""
        members, job = self._members, self._phases.job
        gathers = {} if job is None else job.gathers.waiting(members.active)
        for worker, name in list(find_stuck_newcomers(members, self._config.evict_after, gathers)):
            text = (
                f"it has just joined and waits for {name!r}, while the others wait for it: move "
                "collectives from the start of an epoch, which a new rank runs alone, to its end"
            )
            self._departures.lose(worker, text, now)
        for worker, seconds in list(find_hung_workers(members, self._config.evict_after, gathers)):
            text = f"the others have waited {seconds:.0f} s for it, longer than evict_after allows"
            self._departures.lose(worker, _add_place(worker, text), now)
        gathers = {} if job is None else job.gathers.waiting(members.active)
        if (hang := find_hang(members, self._config.evict_after, gathers)) is None:
            self._has_named_hang = False
        else:
            self._end_hang(hang, now)

    def _end_hang(self, hang: Hang, now: float) -> None:
        """Evict the nodes that hang, unless the job would end: they may still return."""
        text = (
            f"it makes no progress, and the others have waited {hang.seconds:.0f} s for it in "
            f"{hang.where}, longer than evict_after allows. If it only waits, as for a reply from "
            "a service, set GRADSUM_EVICT_AFTER above that wait where the coordinator is started"
        )
        if hang.remaining >= self._config.min_workers:
            for worker in hang.workers:
                self._departures.lose(worker, _add_place(worker, text), now)
        elif not self._has_named_hang:
            self._has_named_hang = True
            reason = "The job waits until stall_timeout, since --min-workers needs its node"
            text = _add_place(hang.workers[0], text)
            self._outbox.log("warning", f"{hang.workers[0].title} may hang: {text}. {reason}")

    def check_reachability(self, now: float) -> None:
        """Evict either the server or the workers when they cannot reach each other (E9)."""
        members, job, lease = self._members, self._phases.job, self._config.lease
        workers = [members.workers[rank] for rank in sorted(members.training_ranks)]
        if job is None or any(worker.closed is not None for worker in workers):
            return  # that worker cannot report: judging now would blame whichever reconnected first
        if self._leases.has_recent_outage(now) or self.cut_off.is_in_doubt(now):
            return  # the connections to servers may need longer to recover than those that report
        plan, silence = job.plans.current, self._config.silence
        for shard, partition in find_site_partitions(plan, members, lease, silence, now):
            if not self._waits_for_link(shard, partition._replace(evict_server=False), workers):
                self._split_site(shard, partition, plan, now)
                return
        if any(find_site_partitions(plan, members, lease / 2, silence, now)):
            return  # its servers are out of reach too, but the rule for those would blame others
        connected = members.relays.senders(plan, workers)
        suspects: dict[int, ClosedServer] = {}
        if self._config.elastic or not members.left:  # else the job cannot spare a server
            untried = find_untried(connected, members.servers, len(plan.servers))
            servers = {n: each for n, each in members.servers.items() if n not in untried}
            if closed := self._closed.confirm_servers(connected, servers, now):
                self._leave_out(closed, untried, now)
                return
            suspects = find_closed_servers(connected, servers, lease / 2)
        for server, off, evict_server in (
            *self.spares.find_unreachable(connected, lease, now),
            *find_partitions(connected, members.servers, lease, now),
        ):
            info = members.servers[server]
            if info.closed is not None:
                continue  # the server is down for everyone: its reconnect timeout applies
            if server in suspects:
                continue  # it is left out once all members have confirmed that, or have been lost
            if self._waits_for_link(info, Partition(server, off, evict_server), workers):
                continue
            cut = [
                w
                for w in workers
                if any(m is w or (m.is_relay and m.machine == w.machine) for m in off)
            ]
            ranks = format_ranges(worker.rank for worker in cut)
            if evict_server:
                self.spares.delay_return(info.hello, now)
                self._outbox.peer(info.peer, Waiting(explain_eviction(info.hello)))
                self._departures.lose(info, f"it cannot be reached from rank {ranks}", now)
                return  # other servers may share the cause; check again under the next plan
            text = f"server {server} at {info.hello.data} cannot be reached from worker "
            hint = f"that server runs on {info.hello.host}: {OPEN_PORTS}"
            continues = self._config.elastic
            if has_no_open_server(connected, members.servers, server):
                hint += ", or start a server on a machine that admits connections"
                continues &= any(worker.step for worker in workers)  # else the start has failed
            for worker in cut if continues else ():
                cause = f"{text}{worker.rank} on {worker.hello.host}"
                self._departures.lose(worker, cause, now, hint=hint)
            for relay in off if continues else ():
                if relay.is_relay and relay.hello.site:  # other machines' ranks wait for it
                    self._departures.lose(relay, f"it cannot reach server {server}", now)
            if not continues:
                text += f"{ranks} on {format_hosts(cut or off)}"
                error = Unreachable(text, peer=f"server {server}", hint=hint)
                self._phases.fail(failed(0, error), now)
                return

    def _leave_out(self, closed: list[ClosedServer], untried: set[int], now: float) -> None:
        """Continue without servers of one machine, and without its untried ones (E9d)."""
        servers, witnesses = [each.server for each in closed], closed[0].witnesses
        for number, server in self._members.servers.items():
            if number in untried and server.machine == servers[0].machine:
                servers.append(server)
        self.left_out.add_servers(servers, witnesses, now)
        cause = f"it admits no connection from {format_hosts(witnesses)}"
        for server in reversed(servers):  # so that no untried one replaces another
            self._departures.lose(server, cause, now, is_expected=True)

    def _split_site(
        self, shard: Member, partition: Partition, plan: PlanMessage, now: float
    ) -> None:
        """Handle ranks that cannot reach a relay shard of their site (L7).

        An elastic job evicts the machines of those ranks or, if they are more or the shard's
        machine has just joined, that one. If they have never met since the job began, it fails.
        """
        cut_off = partition.members
        hosts = format_hosts(cut_off)
        ranks = format_ranges(worker.rank for worker in cut_off)
        text = f"in site {shard.hello.site!r}, rank {ranks} on {hosts} cannot reach {shard.title}"
        failure = failed(0, Unreachable(text, peer=shard.name, hint=REACH_HINT))
        has_never_met = any(partition.server in worker.report.unreached for worker in cut_off)
        if not self._config.elastic or (has_never_met and not plan.fence):
            self._phases.fail(failure, now)
            return
        workers = self._members.workers
        newcomers = {workers[rank].machine for rank in plan.joined if rank in workers}
        machines = {worker.machine for worker in cut_off}
        if partition.evict_server or (has_never_met and shard.machine in newcomers):
            machines = {shard.machine}
        for member in [each for each in self._members.everyone() if each.machine in machines]:
            if member.is_worker:
                self._outbox.peer(member.peer, failure)
            elif not member.is_relay:
                self.spares.delay_return(member.hello, now)
            self._departures.lose(member, text, now)

    def _waits_for_link(self, server: Member, partition: Partition, workers: list[Member]) -> bool:
        """Return whether the job waits for a link to a server or relay, which has worked before."""
        number, patience = partition.server, self._members.patience
        reports = [member.report for member in partition.members]
        is_beside_workers = any(worker.machine == server.machine for worker in workers)
        if partition.evict_server and not is_beside_workers:
            return False
        if any(number in report.unreached for report in reports):
            return False
        if max((report.silent or {}).get(number, 0.0) for report in reports) >= patience:
            return False
        names = ", ".join(member.name for member in partition.members[:3])
        text = f"{server.title} cannot be reached from {names}: check the network between them. "
        self._outbox.log("warning", f"{text}The job waits up to {patience:g} s", "link")
        return True
