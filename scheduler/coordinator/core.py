"""The coordinator's state machine, without I/O: ``step(event, now) -> actions``.

- A member is identified by its routing ID or, after a reconnect, by the token in its heartbeat. Any
  other process must send Hello first.
- Plans, fences and failures are resent on heartbeats and ticks until members have them. Replies are
  resent only when a member retries the request.
- An event's state changes are journaled before any of its messages is sent.
- Advancing a job takes a look at all members. In a large job, many requests share one such look,
  and their new tensors share one message to each member.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from gradsum.errors import UsageError
from gradsum.proto.control import (
    Abort,
    Dump,
    Heartbeat,
    Hello,
    JobStage,
    LauncherReport,
    Leave,
    Moved,
    Probed,
    Pulse,
    Refusal,
    Register,
    Restarting,
    StatusQuery,
    StatusReply,
    StopJob,
    Stopped,
    Waiting,
)
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.plans import FetchPlan, PlanAck, Replan
from gradsum.scheduler.coordinator.changes.layout_check import LayoutCheck
from gradsum.scheduler.coordinator.departures import Departures
from gradsum.scheduler.coordinator.failover import FailoverRendezvous, LauncherDirectory
from gradsum.scheduler.coordinator.failure_detector import FailureDetector
from gradsum.scheduler.coordinator.job import RunningJob
from gradsum.scheduler.coordinator.job_phases import JobPhase, JobPhases
from gradsum.scheduler.coordinator.jobs.service_limits import unknown_job_error
from gradsum.scheduler.coordinator.journal_diff import JournalDiff, journal_error
from gradsum.scheduler.coordinator.loans import Loans
from gradsum.scheduler.coordinator.members.admission import refuse_protocol
from gradsum.scheduler.coordinator.members.durable_state import DurableState, Named
from gradsum.scheduler.coordinator.members.events import (
    Action,
    Closing,
    ConnectionsRefused,
    Disconnected,
    Event,
    JobOver,
    JournalStatus,
    Received,
    Reclaim,
    Stop,
    Tick,
    WriteRecord,
)
from gradsum.scheduler.coordinator.members.gather import failed
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import WORKER, Member, MemberState
from gradsum.scheduler.coordinator.members.membership import SMALL_JOB_WORKERS, Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.own_settings import OwnSettings
from gradsum.scheduler.coordinator.members.owned_daemons import OwnedDaemons
from gradsum.scheduler.coordinator.members.preemption import CLOSING
from gradsum.scheduler.coordinator.members.rendezvous import Rendezvous
from gradsum.scheduler.coordinator.members.server_shards import ServerShards
from gradsum.scheduler.coordinator.members.silent_job import ReclaimedWorkers
from gradsum.scheduler.coordinator.members.spare_servers import explain_eviction
from gradsum.scheduler.coordinator.members.stop_notes import (
    AT_ONCE,
    FOLLOW,
    STOP_ORDER,
    decode_order,
)
from gradsum.scheduler.coordinator.orderly_stop import build_signal_error, has_unsaved_steps
from gradsum.scheduler.coordinator.resync import Resync
from gradsum.scheduler.coordinator.snapshots import DETAILED, describe

DUMP_INTERVAL: Final = 5.0
"""Minimum seconds between job-wide flight record dumps, since every stalled member requests one."""

ADVANCE_DELAY: Final = 5e-5
"""Seconds for each worker by which a large job's advance follows a request."""

_UNPLANNED: Final = (JobPhase.IDLE, JobPhase.WAITING)
_FREQUENT: Final = (Heartbeat, Pulse, LauncherReport)
_OVERTAKING: Final = (*_FREQUENT, Register)  # are handled while new tensors are unpublished
SIGNS_OF_LIFE: Final = (Hello, Heartbeat, Pulse)  # only workers, servers and relays send these
_NO_FAILOVER: Final = Refusal(
    "it was started without --failover", "pass the same --failover to all launchers of the job"
)


def identify_sender(member: Member | None, message: Any) -> Hello | None:
    """Return the Hello of the process that has sent a message, or None if that is unknown."""
    if isinstance(message, Hello):
        return message
    return None if member is None else member.hello


class CoordinatorCore:
    """The state machine of a coordinator that runs one job at a time.

    ``coordinator`` is its ID (E9), and ``make_token`` returns 16 unguessable bytes. ``owner`` is
    the ID of the launcher for which it stands by, with ``--failover`` (E13).
    """

    def __init__(
        self, config: Config, coordinator: str, make_token: Callable[[], bytes], owner: str = ""
    ) -> None:
        self._config = config = replace(config, count_members=lambda: self.members.peak)
        self._id = coordinator
        self.members = members = Membership(
            config.workers, config.servers, make_token, config.places if config.elastic else 0
        )
        self._outbox = outbox = Outbox(members)
        self._rendezvous = Rendezvous(config, coordinator, members, outbox)
        self._launchers: LauncherDirectory | None = None
        if owner:
            self._rendezvous = FailoverRendezvous(config, coordinator, members, outbox, owner)
            self._launchers = self._rendezvous.launchers
        self._phases = JobPhases(config, coordinator, members, outbox, self._rendezvous)
        self._own_settings = OwnSettings(config, members, lambda: self.phase not in _UNPLANNED)
        self._rendezvous.own_settings = self._own_settings
        self._resync = Resync(coordinator, members, outbox, self._phases)
        self._departures = Departures(config, members, outbox, self._phases)
        self._detector = FailureDetector(
            config, members, outbox, self._phases, self._departures, make_token
        )
        self.left_out = self._detector.left_out
        self.cut_off = self._detector.cut_off
        self.silence = self._rendezvous.silence = self._detector.silence
        self.reclaimed = ReclaimedWorkers()
        self.loans = Loans(config, members, outbox, self._phases, self._resync)
        self._owned = OwnedDaemons(config, members, outbox)
        self._shards = ServerShards(members, outbox, self._rendezvous)
        self._layout_check = LayoutCheck(members, outbox)
        self._now = 0.0
        self._next_dump = 0.0
        self._next_tick: float | None = None
        self._next_advance: float | None = None  # of a large job
        self._journal_diff: JournalDiff | None = None
        self._turned_away = 0
        self._journal_error = ""  # why the journal cannot be written
        self._handlers: dict[type[Any], Callable[[Member, Any], None]] = {
            Heartbeat: self._on_heartbeat,
            PlanAck: self._phases.acknowledge,
            FetchPlan: self._resync.fetch_plan,
            Leave: lambda member, message: self._departures.leave(member, message, self._now),
            Abort: lambda member, message: self._departures.abort(member, message, self._now),
            Dump: self._on_dump,
            Probed: self._on_probed,
        }

    def resume(self, durable: DurableState, now: float) -> None:
        """Restore the state from a journal, and emit journal records for all later changes."""
        self._now, self._journal_diff = now, JournalDiff(durable)
        self._own_settings.restore(seat.hello for seat in durable.seats.values())
        self._phases.resume(durable, now)
        self.cut_off.record_contact(now)
        self._detector.announce_outage_limit()
        if durable.seats:
            self._next_tick = now + self._config.tick

    @property
    def name(self) -> str:
        """The ID by which members distinguish this coordinator from any other (E9)."""
        return self._id

    @property
    def config(self) -> Config:
        """The operator's configuration, with the settings of the current or last job."""
        return self._config

    @property
    def phase(self) -> JobPhase:
        """The phase of the current job."""
        return self._phases.phase

    @property
    def is_saving_for_stop(self) -> bool:
        """Whether the job is being stopped, and still needs its coordinator to save."""
        return self._phases.stop is not None and self.phase is JobPhase.RUNNING

    @property
    def deferred(self) -> list[tuple[bytes, Hello]]:
        """The ZeroMQ routing IDs and Hello messages of processes whose admission is deferred."""
        return self._rendezvous.deferred

    def who(self, peer: bytes) -> str:
        """Return the name of the member with this ZeroMQ routing ID, or "" if there is none."""
        member = self.members.by_peer(peer)
        return "" if member is None else member.name

    def next_deadline(self) -> float | None:
        """Return the time at which timeouts must next be checked, or None if none is pending."""
        if self._next_advance is not None and self._next_tick is not None:
            return min(self._next_tick, self._next_advance)
        return self._next_tick

    @property
    def job(self) -> RunningJob | None:
        """The current job, or None until its first plan is active."""
        return self._phases.job

    def status(self, detailed: int = DETAILED) -> dict[str, Any]:
        """Return the data for ``gradsum status``.

        With more than ``detailed`` members, only their main counters are included.
        """
        head = {
            "coordinator": self._id,
            "unkept": self._journal_error,
            "turned_away": self._turned_away,
        }
        if self._launchers is not None:
            head["failover"] = self._describe_failover()
        return head | describe(self._config, self.members, self._phases, self._now, detailed)

    def reopen_job(self, name: str, launcher: str) -> None:
        """Let one launcher of the job that has ended last start it again.

        Another one may be restarting a node, whose workers must then all be told to leave.
        """
        if self._phases.ended.job == name:
            self.members.over.pop(launcher, None)

    def explain_wait(self, obstacle: str) -> None:
        """Set what the job's members are told about its missing servers, or "" for nothing."""
        self._rendezvous.obstacle = obstacle

    def step(self, event: Event, now: float) -> list[Action]:
        """Process one event and return the resulting actions in order."""
        self._now, before = now, self._phases.phase
        outdated = self.job is None and self.members.outdated  # a heartbeat removes these
        may_overtake = isinstance(event, Received) and isinstance(event.message, _OVERTAKING)
        if self.job is not None and not may_overtake:
            self.job.publish_registrations()
        match event:
            case Received(peer, message):
                self._on_message(peer, message)
            case Disconnected(peer):
                self._on_disconnect(peer)
            case Tick() if self._next_advance is not None and now < (self._next_tick or now):
                pass  # no timeout is due yet
            case Tick():
                self._tick()
            case Closing() if self.job is not None and self._config.elastic:
                self._outbox.workers(Waiting(CLOSING))
                self.job.plans.shortage.is_closing = True
            case Stop(reason, saves_first=True):
                self._save_before_exit(reason)
            case Stop(reason):
                self._stop(reason)
            case Reclaim():
                self._reclaim()
            case Dump():
                self._broadcast_dump(event)
            case JournalStatus(cause):
                self._journal_error = cause
            case ConnectionsRefused(connections):
                self._turned_away = connections
        # heartbeats are frequent and do not change journaled member state
        beat = isinstance(event, Received) and isinstance(event.message, _FREQUENT)
        is_failing = self.job is not None and self.job.failure is not None
        if is_failing or isinstance(event, Tick) or len(self.members.workers) <= SMALL_JOB_WORKERS:
            self._advance()
        elif not beat and self._next_advance is None:
            self._next_advance = now + ADVANCE_DELAY * len(self.members.workers)
        if self._phases.all_workers_gone:
            self._finish(failed=self.phase is JobPhase.FAILED)
        busy = self.phase is not JobPhase.IDLE or self.members.servers or self.deferred
        if self._next_tick is None and busy:
            self._next_tick = now + self._config.tick
        if self._next_tick is not None and now < self._phases.losses.gap_ends:
            self._next_tick = min(self._next_tick, self._phases.losses.gap_ends)
        actions = self._outbox.take()
        if self._journal_diff is None:
            return actions
        over = any(isinstance(action, JobOver) for action in actions)
        members = None if beat and self.phase is before and not outdated else self.members
        return [
            *map(WriteRecord, self._journal_diff.compare(self._phases, members, over=over)),
            *actions,
        ]

    def _advance(self) -> None:
        self._next_advance = None
        if self.job is not None:
            self.job.publish_registrations()
        if self.phase is JobPhase.WAITING and self._knows_its_workers():
            for daemon in self._owned.list_foreign():
                self._resync.refuse(daemon.peer)
                self._phases.depart(daemon, MemberState.LOST, self._now)
                # An elastic job starts without a late machine, and so without its servers.
                if not daemon.is_relay and len(self.members.workers) < self.members.size:
                    self.members.needed_servers = max(1, self.members.needed_servers - 1)
        self._shards.request(self._now)
        if self.phase is not JobPhase.WAITING or not self._shards.are_awaited(self._now):
            self._phases.advance(self._now)

    def _knows_its_workers(self) -> bool:
        """Return whether the workers with which a job starts are there."""
        if self.phase is not JobPhase.WAITING:
            return self.phase is not JobPhase.IDLE
        if len(self.members.workers) >= self.members.size:
            return True
        # With --failover, asking for the starters would commit the launchers to them.
        return self._launchers is None and bool(self._rendezvous.choose_starters(self._now))

    def preview_registration(self, event: Event) -> Named | None:
        """Return the journal record for a tensor registration without applying it.

        Returns None for other events. New tensors must be journaled before the event is processed,
        and must not be registered if that write fails (I1).
        """
        if not isinstance(event, Received) or not isinstance(event.message, Register):
            return None
        member = self.members.by_peer(event.peer)
        job = self._phases.job
        if job is None or member is None or not (member.present and member.is_worker):
            return None
        return job.preview_registration(member, event.message)

    def _on_message(self, peer: bytes, message: Any) -> None:
        member = self.members.by_peer(peer)
        if member is not None or isinstance(message, SIGNS_OF_LIFE):
            self.cut_off.record_contact(self._now, identify_sender(member, message))
        named = self.preview_registration(Received(peer, message)) if self._journal_error else None
        if named is not None and named.specs:
            self._outbox.peer(peer, failed(message.req, journal_error(named, self._journal_error)))
        elif isinstance(message, Hello):
            self._on_hello(peer, message)
            if self._rendezvous.needs_place(peer) and self.silence.is_due():
                self._reclaim()
        elif isinstance(message, Pulse):
            self._detector.record_probe_reply(peer, message, self._now)
        elif isinstance(message, LauncherReport):
            self._on_launcher_report(peer, message)
        elif isinstance(message, StatusQuery | StopJob | Replan) and (host := self._find_host()):
            self._outbox.peer(peer, Moved(host))
        elif isinstance(message, StatusQuery):
            self._outbox.peer(peer, StatusReply(message.req, self.status()))
        elif isinstance(message, Replan):
            self._on_replan(member.token if member else peer, peer, message)
        elif isinstance(message, StopJob):
            self._on_stop_job(peer, message)
        elif isinstance(message, Restarting):
            self._phases.expect_restart(peer, message)
        elif member is None or not member.present:
            self._on_non_member(peer, member, message)
        else:
            self._detector.record_message(member, self._now)
            member.proven = True
            self._dispatch(member, message)

    def _on_launcher_report(self, peer: bytes, report: LauncherReport) -> None:
        if (launchers := self._launchers) is None:
            self._outbox.peer(peer, _NO_FAILOVER)
            return
        if launchers.is_forged(report):
            self._outbox.reject_message(peer, "LauncherReport in the name of another launcher")
            return
        launchers.record(report, self._now)
        if launchers.is_standby and self.phase is not JobPhase.IDLE:
            self._stop("--failover, since another machine takes over")
        elif self._find_stage() is JobStage.SHORT and launchers.may_be_ahead(report):
            self._stop(f"--failover, since {report.host} may have a newer state")
        if (reply := launchers.answer(report, self._find_stage())) is not None:
            self._outbox.peer(peer, reply)

    def _describe_failover(self) -> str:
        if self._launchers is None or self.phase is JobPhase.RUNNING:
            return ""
        return self._launchers.describe_failover()

    def _find_stage(self) -> JobStage:
        if self.job is not None and self.phase is JobPhase.RUNNING:
            return JobStage.SHORT if self.job.plans.shortage.is_open else JobStage.RUNNING
        is_waiting = self.phase in (JobPhase.WAITING, JobPhase.PLANNING)
        return JobStage.WAITING if is_waiting else JobStage.NONE

    def _find_host(self) -> str:
        """Return the address of the coordinator for which this one stands by, or ""."""
        owner = self._launchers and self._launchers.owner
        return owner.coordinator if owner and not owner.hosts else ""

    def _dispatch(self, member: Member, message: Any) -> None:
        handler, job = self._handlers.get(type(message)), self._phases.job
        if isinstance(message, Register) and self._returns_surplus():
            self.loans.prepare_registration(member, message, self._now)
        if handler is not None:
            handler(member, message)
        elif job is None or not job.handle(member, message):
            self._outbox.reject_message(
                member.peer, f"{type(message).__name__} from {member.title}"
            )

    def _returns_surplus(self) -> bool:
        """Return whether the job gives back its further servers before a first running value."""
        if self.members.takes_all_servers:  # see kept_servers.py
            return bool(self.loans.list_recalled())
        return self._config.one_job

    def _on_non_member(self, peer: bytes, gone: Member | None, message: Any) -> None:
        """Handle a message from a connection that belongs to no current member.

        The sender has reconnected, has left, or never registered.
        """
        if isinstance(message, Heartbeat) and message.token in self.reclaimed.failures:
            self._outbox.peer(peer, self.reclaimed.failures[message.token])
            return
        if isinstance(message, Leave):
            self._owned.forget(peer)
        if self._resync.dismiss(peer, gone, message):
            return
        if isinstance(message, Leave):  # of a relay that stood by, or overtaken by its disconnect
            self._rendezvous.forget(peer)
            return
        if not isinstance(message, Heartbeat):
            self._outbox.reject_message(peer, f"{type(message).__name__} from an unknown process")
            return
        member = self.members.rebind(message.token, peer)
        if member is None:
            self._resync.refuse(peer)
        else:
            self._detector.record_message(member, self._now)
            member.interval = 0.0  # so that a Welcome makes it repeat its requests
            if member.state is MemberState.JOINING:  # the job may have started without it meanwhile
                self._rendezvous.welcome(member)
            self._on_heartbeat(member, message)
            self._resync.remind(member, message.table)

    def _on_disconnect(self, peer: bytes) -> None:
        self._rendezvous.forget(peer)
        self.left_out.forget_server(peer)
        self._owned.forget(peer)
        member = self.members.close(peer, self._now)
        if member is None:
            return
        if self.phase is JobPhase.FAILED and member.is_worker:
            self.members.depart(member, MemberState.LOST)
            return
        self._detector.record_disconnect(self._now)
        back = self._now + self._config.reconnect
        self._next_tick = back if self._next_tick is None else min(self._next_tick, back)

    def _tick(self) -> None:
        due, self._next_tick = self._next_tick, None
        self._detector.check_liveness(due, self._now)
        hears_all = not self.cut_off.awaits_member(self._now)
        self._departures.check_timeouts(self._now)
        awaits_workers = self.silence.resumed.awaits_workers
        self._departures.release_drained(self._now, awaits_workers=awaits_workers)
        if self._config.one_job:
            self.loans.advance(self._now)
        self._phases.resend_if_due(self._now)
        if self.phase is JobPhase.RUNNING and hears_all:
            if not self.left_out.hellos:  # else the cause has been named
                self._layout_check.update(self._now)
            self._detector.check_reachability(self._now)
        if self.phase is JobPhase.RUNNING and self._config.elastic and hears_all:
            self._detector.check_progress(self._now)
        if self._phases.overdue(self._now):
            self._finish(failed=True)
        self._retry_deferred()

    def _save_before_exit(self, signal: str) -> None:
        if self.phase is JobPhase.RUNNING and has_unsaved_steps(self.members):
            self._phases.begin_stop(signal, self._now)
            self._phases.advance_stop(self._now)

    def _stop(self, reason: str) -> None:
        """Abort the job immediately: notify all workers without waiting for them to exit."""
        error = build_signal_error(reason)
        if self.phase is not JobPhase.FAILED or self._phases.stop is None:
            self._outbox.workers(failed(0, error))
        for peer, hello in self.deferred:
            if hello.role != "relay" or hello.launcher not in self.members.over:  # else it is done
                self._outbox.peer(peer, Refusal(error.message, error.hint or ""))
            self._rendezvous.forget(peer)
        if self.phase is not JobPhase.IDLE:
            self._finish(failed=True)

    def _reclaim(self) -> None:
        """End a silent job at once, since none of its workers is there to exit (E18)."""
        failure, vanished = self.silence.build_failure(), self.silence.list_silent_daemons()
        workers = [worker for worker in self.members.workers.values() if worker.present]
        self.reclaimed.add({worker.token: failure for worker in workers})
        self._phases.fail(failure, self._now)
        for daemon in vanished:  # or else the next job's first plan would wait for it
            self._departures.lose(daemon, "it has been silent along with the job", self._now)
        self._finish(failed=True)

    def _finish(self, *, failed: bool) -> None:
        self.silence.clear()
        self._layout_check.finish(failed=failed)
        if self._launchers is not None:
            self._launchers.record_job()
        self._phases.finish(failed=failed)
        self.left_out.end_job(self._phases.ended)
        if self._launchers is not None:  # it decides which launchers may start the job again
            self.members.over = {}
        self._retry_deferred()

    def _retry_deferred(self) -> None:
        """Retry deferred admissions, since a rank may have become free."""
        if self._config.one_job and self.phase is JobPhase.IDLE:
            return  # the service passes them to the next job's core
        for peer, hello in self.deferred:
            self._on_hello(peer, hello)

    def _on_hello(self, peer: bytes, hello: Hello) -> None:
        """Handle a Hello: register the sender, start a job if needed, and bring it up to date."""
        self._departures.evict_dropped(peer, hello, self._now)
        if self._shards.turn_away(peer, hello):
            return
        has_other_key = not self.members.admits_key(hello)
        if hello.role != WORKER and (hello.owner or has_other_key):
            is_decided = has_other_key or self._knows_its_workers()
            if is_decided and self._owned.hold_back(peer, hello):
                self._rendezvous.forget(peer)
                return
            self._owned.forget(peer)
        if self._detector.spares.is_delayed(hello, self._now):
            self._outbox.peer(peer, Waiting(explain_eviction(hello)))
            return
        may_probe = not self._phases.shares.is_measuring(self._now)
        if self.left_out.hold_back(peer, hello, self._now, may_probe=may_probe):
            return
        self._departures.evict_replaced_relay(hello, self._now)
        member = self._rendezvous.receive(peer, hello, self._now)
        if member is None:
            return
        self._detector.record_message(member, self._now)
        self._rendezvous.welcome(member)
        if member.is_worker and not self._config.one_job:  # else the service has them
            for daemon, greeting in self._owned.take_held(hello.owner):
                self._on_hello(daemon, greeting)
        if self.phase not in (JobPhase.IDLE, JobPhase.WAITING):
            if not self._phases.admit(member, self._now):
                self._resync.remind(member)
            return
        if member.is_worker and self.phase is JobPhase.IDLE:
            self._phases.begin(self._now)
            self._detector.announce_outage_limit()
        is_lacking = not self.members.complete and not self.members.is_gathering
        if self.phase is JobPhase.WAITING and is_lacking:
            self._rendezvous.greet(member, self._now)

    def _on_heartbeat(self, member: Member, message: Heartbeat) -> None:
        if self.job is None and (refusal := refuse_protocol(member.hello.protocol)):  # old journal
            self._outbox.peer(member.peer, refusal)
            self._departures.lose(member, refusal.message, self._now)
            return
        is_current = member.hello.protocol == PROTOCOL and message.token == member.token
        if is_current and member.interval != self._config.beat:
            self._rendezvous.welcome(member)
        self._resync.answer(member, message, self._now)
        if self._phases.stop is None and self.phase is JobPhase.RUNNING and member.is_worker:
            order = decode_order(member.info.get(STOP_ORDER))
            if order is not None:  # it is from before a restart of this coordinator
                self._phases.begin_stop(order.signal, self._now, order.fence)

    def _on_probed(self, member: Member, message: Probed) -> None:
        self._phases.shares.record(member, message)
        if self.job is not None:
            self.job.record_probe(member, message)
        self.left_out.record_probe(message)

    def _on_replan(self, sender: bytes, peer: bytes, message: Replan) -> None:
        """Request a new slice size or packing for the running job, and reply to the caller."""
        if self.job is None or self.phase is not JobPhase.RUNNING:
            error = UsageError(
                "cannot change the plan: no job is running", hint="start one, then change its plan"
            )
            self._outbox.peer(peer, failed(message.req, error))
        else:
            self._outbox.peer(peer, self.job.replan(sender, message))

    def _on_stop_job(self, peer: bytes, message: StopJob) -> None:
        """Stop the named job. A retried request gets the same reply while the workers exit."""
        if self.phase is JobPhase.IDLE and (failover := self._describe_failover()):
            error = UsageError(f"a failover is in progress: {failover}", hint="try again after it")
            self._outbox.peer(peer, failed(message.req, error))
            return
        if self.phase is JobPhase.IDLE or message.job != self.members.job:
            self._outbox.peer(peer, failed(message.req, unknown_job_error(message.job)))
            return
        stop = self._phases.begin_stop("", self._now)
        if message.req == AT_ONCE:
            stop.obstacle = stop.obstacle or "it was stopped with --now"
        if message.req in (FOLLOW, AT_ONCE):
            stop.add_follower(peer, message.req)
        else:
            self._outbox.peer(peer, Stopped(message.req, message.job))
        self._phases.advance_stop(self._now)

    def _on_dump(self, member: Member, message: Dump) -> None:
        """Forward a stalled member's request for flight records to all others, rate-limited."""
        if self._now >= self._next_dump:
            self._next_dump = self._now + DUMP_INTERVAL
            self._broadcast_dump(Dump(f"{member.name}: {message.reason[:500]}"), member.rank)

    def _broadcast_dump(self, dump: Dump, skip_rank: int = -1) -> None:
        """Make every process except worker ``skip_rank`` write its flight record."""
        self._outbox.workers(dump, (skip_rank,))
        self._outbox.servers(dump)
        self._outbox.add(dump)
