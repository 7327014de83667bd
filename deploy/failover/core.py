"""Decides when a launcher with ``--failover`` starts, kills and restarts its workers. No I/O.

- The workers run under the host that ``election`` chooses, with the ranks that this host assigns.
- Workers that have been in a running job may hold its only state, so they exit by themselves, after
  saving. Others are killed and started again when the host, the run or their ranks change.
- A restart is free if the job was lost around the workers. If a worker has failed by itself,
  ``--max-restarts`` applies, as it does if restarts repeat while no machine has any trouble.
- A job that has finished or was stopped is not started again. A launcher that never saw it run
  may belong to the command's next run, so it waits for all other ranks, and fails without them.
- No deadline ends a leader that has left its loop, since it may be saving the final model.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from gradsum.deploy.failover import text as failover_text
from gradsum.deploy.failover.election import Host
from gradsum.deploy.failover.reporter import Reporter
from gradsum.errors import ConfigError, GradsumError
from gradsum.proto.control import JobStage, LauncherState
from gradsum.repeated_warning import Reminder
from gradsum.settings.table import Settings
from gradsum.system.run_notes import NO_PROGRESS, Identity

MAX_UNEXPLAINED: Final = 3  # free restarts in a row while no machine has failed or left
TAKEOVER_HEARTBEATS: Final = 4  # in which a failed leader's launcher hears of the next leader
NODE_EXIT_TIMEOUT: Final = 3.0  # seconds for a node's workers to follow the first that has exited


class Phase(enum.Enum):
    """What a launcher waits for."""

    SEEKING = enum.auto()  # a host with room; it has no workers
    STARTING = enum.auto()  # the start of the job, with its workers
    JOINING = enum.auto()  # their admission to a job that runs
    TRAINING = enum.auto()  # the end of the job
    SAVING = enum.auto()  # the exit of workers whose job is over
    EXITING = enum.auto()  # the other workers, after one has exited without its job
    CLEARING = enum.auto()  # the exit of workers that it has killed
    ENDED = enum.auto()


class Event(enum.Enum):
    """What a launcher notices."""

    WORKERS_STARTED = enum.auto()
    JOB_RUNS_WITHOUT_WORKERS = enum.auto()
    JOB_RUNS = enum.auto()
    JOB_IS_OVER = enum.auto()
    WORKER_LOST_JOB = enum.auto()
    WORKERS_MUST_GO = enum.auto()
    RESTART_ALLOWED = enum.auto()
    ENDING_REPEATS = enum.auto()  # all workers have exited, and no leader has finished
    END = enum.auto()


_WITH_WORKERS: Final = {
    Event.WORKERS_STARTED: Phase.STARTING,  # again, after a failure of their own
    Event.JOB_RUNS: Phase.TRAINING,
    Event.JOB_IS_OVER: Phase.SAVING,
    Event.WORKER_LOST_JOB: Phase.EXITING,
    Event.ENDING_REPEATS: Phase.SEEKING,
    Event.END: Phase.ENDED,
}
_OUTSIDE_OF_JOB: Final = {**_WITH_WORKERS, Event.WORKERS_MUST_GO: Phase.CLEARING}

TRANSITIONS: Final[dict[Phase, dict[Event, Phase]]] = {
    Phase.SEEKING: {Event.WORKERS_STARTED: Phase.STARTING, Event.END: Phase.ENDED},
    Phase.STARTING: {**_OUTSIDE_OF_JOB, Event.JOB_RUNS_WITHOUT_WORKERS: Phase.JOINING},
    Phase.JOINING: _OUTSIDE_OF_JOB,
    Phase.TRAINING: _WITH_WORKERS,
    Phase.SAVING: _OUTSIDE_OF_JOB,
    Phase.EXITING: {Event.WORKERS_MUST_GO: Phase.CLEARING},
    Phase.CLEARING: {Event.RESTART_ALLOWED: Phase.SEEKING, Event.END: Phase.ENDED},
    Phase.ENDED: {Event.ENDING_REPEATS: Phase.SEEKING},
}
"""An event that a phase does not list changes nothing."""


class Action(enum.Enum):
    """What the launcher has to do next."""

    WAIT = enum.auto()
    START_WORKERS = enum.auto()  # at ``find_seat()``; then it calls ``begin_start``
    KILL_WORKERS = enum.auto()
    COUNT_FREE_RESTART = enum.auto()
    COUNT_RESTART = enum.auto()  # toward --max-restarts
    EXIT = enum.auto()  # with the workers' outcome
    EXIT_AS_FINISHED = enum.auto()  # other machines have finished the job
    FAIL = enum.auto()  # with the code of ``find_cause()``


class Seat(NamedTuple):
    """Where workers run: the coordinator's address, its launcher's ID, and their first rank."""

    address: str
    owner: str
    rank: int


class Machine(NamedTuple):
    """What a launcher sees on its own machine.

    Attributes:
        is_in_ending: Whether the leader runs here, and has left its training loop.
        is_node: Whether its workers fail and restart together.
        has_joined: Whether those that run have said that they are such a node of a job.
        failures: The restarts that ``--max-restarts`` has counted.
        may_restart: Whether that limit allows another.
        leads: Whether one of its workers has to save the final model, and has not failed.
        is_saving: Whether a worker still writes a checkpoint, after another has lost the job.
    """

    state: LauncherState
    has_workers: bool
    is_node: bool
    has_joined: bool
    failures: int
    may_restart: bool
    leads: bool = False
    is_saving: bool = False
    is_in_ending: bool = False


class Worker(Protocol):
    """A worker, and why it has exited if it has; see ``Child``."""

    @property
    def has_lost_job(self) -> bool: ...

    @property
    def has_missed_start(self) -> bool: ...

    @property
    def has_failed_in_node(self) -> bool: ...

    @property
    def cause(self) -> str: ...

    def describe_failure(self) -> str: ...


@dataclass(slots=True)
class _Start[W: Worker]:
    """One start of all workers, and what has happened since."""

    seat: Seat | None = None
    first_run: str = ""  # the ID that the host gives a run that begins with this start
    restart: int = 0  # the count with which they began
    time: float = 0.0
    host: str = ""  # its address in messages
    run: str = ""  # whose name they were given
    has_joined: bool = False  # they have been in a running job
    was_running: bool = False  # the job, at their host's last reply
    has_changed_host: bool = False
    has_lost_host: bool = False  # while its job was running
    has_yielded: bool = False  # that job has ended for another one of its run
    workers: Sequence[W] = ()
    lost: list[W] = field(default_factory=list)  # those that have exited without their job


class FailoverCore[W: Worker]:
    """The state machine of one launcher.

    The launcher calls ``observe`` at every tick, also while it shuts down, and ``decide`` until it
    has failed or received a signal. ``joins`` is its option ``--join``. Unless a job runs, it waits
    ``rounds`` times ``start_timeout`` for a seat. If it ``is_unlisted`` and has never reached a
    host, it waits only once, since it may be a replacement for a job that has already finished.

    Attributes:
        is_next_run: Whether others have reported the end of a run that it has not seen.
        has_other_leader: Whether another machine saves the final model, or has saved it.
    """

    def __init__(
        self,
        reporter: Reporter,
        settings: Settings,
        note: Callable[[str], None],
        now: float,
        *,
        joins: bool,
        rounds: int = 1,
        is_unlisted: bool = False,
    ) -> None:
        self._rounds = rounds
        self._is_unlisted = is_unlisted
        self._has_reached_host = False
        self.phase, self.is_next_run = Phase.SEEKING, False
        self.has_other_leader = False
        self._reporter, self._election = reporter, reporter.election
        self._settings, self._note, self._joins = settings, note, joins
        self._start: _Start[W] = _Start()
        self._now = self._entered = now  # the latter of the phase
        self._reminder = Reminder()
        self._end = ""  # how the job has ended, according to other machines
        self._has_seen_job = joins  # it belongs to the run that others report on
        self._last_host = ""  # the address at which it has last seen the job run
        self._saving_elsewhere_since = math.inf
        self._losses = self._unexplained = 0
        self._takeover_due = -math.inf

    def _process(self, event: Event) -> None:
        following = TRANSITIONS[self.phase].get(event, self.phase)
        if following is not self.phase:
            self.phase, self._entered, self._reminder = following, self._now, Reminder()

    @property
    def identity(self) -> Identity:
        """The run for the workers. Before one has begun, it is the one that they would begin."""
        report = self._reporter.report
        if report.run:
            return Identity(report.run, self._reporter.is_founder, report.origins)
        return Identity(self._start.first_run, True)

    @property
    def is_job_finished(self) -> bool:
        """Whether some machine has run the script to its end."""
        return self._end == LauncherState.FINISHED

    @property
    def has_chosen(self) -> bool:
        """Whether the run is known to have chosen the checkpoint from which it begins."""
        report = self._reporter.report
        others = [each.progress for each in self._election.replies if each.run == report.run]
        return bool(report.origins) or max([report.progress, *others]) != NO_PROGRESS

    # what the other machines report

    def observe(self, machine: Machine, now: float) -> None:
        """Follow the election, and put this machine's state into the report."""
        self._now, reporter, start = now, self._reporter, self._start
        reporter.report = reporter.report._replace(state=machine.state.value, leads=machine.leads)
        reporter.update(now)
        self._read_end()
        if self._election.host is not None:
            self._has_reached_host = True
        if machine.leads:
            self._takeover_due = now + TAKEOVER_HEARTBEATS * self._settings.heartbeat
        host = self._follow_own_host()
        is_running = host is not None and host.is_running
        if is_running and not start.has_joined:
            self._process(Event.JOB_RUNS_WITHOUT_WORKERS)
        if self.phase is Phase.TRAINING and self._end == LauncherState.FINISHED:
            self._warn_of_finished_side()
        if self._has_missed_first_choice():
            reporter.is_founder = False
        if self.phase is Phase.STARTING:  # the host may be lost before it can say so
            start.has_joined |= machine.has_joined
        if start.has_joined and start.seat is not None:
            self._process(Event.JOB_RUNS if is_running else Event.JOB_IS_OVER)
            if not reporter.report.run:
                reporter.set_run(start.first_run, is_founder=True)
            if reporter.report.trained_under != start.seat.owner:
                under = start.seat.owner
                self._last_host = start.host  # which may be lost before it reports the start
                reporter.report = reporter.report._replace(has_trained=True, trained_under=under)
        reporter.report = reporter.report._replace(
            is_behind=machine.has_workers and start.has_joined and not is_running,
            failures=machine.failures,
            failover=self._last_host if self._is_failing_over() else "",
        )

    def _follow_own_host(self) -> Host | None:
        """Note what the host of the latest workers says. Return it if it is still the host."""
        host, start = self._election.host, self._start
        if host is not None and host.is_running:
            self._last_host = self._reporter.name_host(host)
        if host is None or start.seat is None or host.reply.owner.launcher != start.seat.owner:
            if self.phase is Phase.TRAINING and host is not None and host.is_running:
                self._note(failover_text.describe_merge(self._reporter, host))
                start.has_yielded = True
            start.has_changed_host = True
            start.has_lost_host |= start.was_running
            self._saving_elsewhere_since = math.inf
            return None
        reply, start.was_running = host.reply, host.is_running
        start.has_joined |= reply.joined is not None and reply.joined >= start.restart
        if reply.losses != self._losses:
            self._losses, self._unexplained = reply.losses, 0
        since = min(self._now, self._saving_elsewhere_since)
        self._saving_elsewhere_since = since if reply.awaits_save else math.inf
        return host

    def _warn_of_finished_side(self) -> None:
        own = self._reporter.report
        for other in (reply.owner for reply in self._election.replies):
            is_elsewhere = other.trained_under not in ("", own.trained_under)
            if is_elsewhere and other.state == LauncherState.FINISHED:
                self._reporter.say_once(
                    f"warning: {other.host} has finished this run during a partition. The job here "
                    "will end with a second model; to keep only the first, end its launchers"
                )

    def _has_missed_first_choice(self) -> bool:
        """Return whether the run has chosen its checkpoint, and trains, without this machine."""
        host = self._election.host
        if host is None or self._reporter.report.progress != NO_PROGRESS:
            return False
        return self.phase in (Phase.SEEKING, Phase.JOINING) and host.reply.progress != NO_PROGRESS

    def _is_failing_over(self) -> bool:
        host = self._election.host
        if self._end or self.phase is Phase.ENDED:
            return False
        if host is None or self._reporter.is_host_silent:
            return True
        may_have_finished = self.phase is Phase.SAVING and not self._start.has_changed_host
        return not (host.is_running or may_have_finished)

    def _read_end(self) -> None:
        host = self._election.host
        self._has_seen_job |= self._start.has_joined or bool(host and host.is_running)
        end = next((reply.end for reply in self._election.replies if reply.end), "")
        if end or not self._end:  # the coordinators that know it may have exited
            self.has_other_leader = any(each.has_other_leader for each in self._election.replies)
        if end != LauncherState.FINISHED or (self._has_seen_job and not self.is_next_run):
            self._end = end or self._end
            self.is_next_run &= bool(end) or not self._has_seen_job
        elif not self.is_next_run:
            self.is_next_run = True
            job = self._reporter.report.job
            self._note(f"job {job!r} has finished; it starts again only with all of its nodes")

    def find_seat(self) -> Seat | None:
        """Return where the workers should run now, if anywhere."""
        host = self._election.host
        if host is None or host.reply.rank is None or self._end or self._reporter.is_host_silent:
            return None
        if host.reply.owner.state == LauncherState.CLOSING:  # its job is about to end
            return None
        return Seat(self._reporter.locate_host(host), host.reply.owner.launcher, host.reply.rank)

    def needs_new_daemons(self, seat: Seat) -> bool:
        """Return whether this machine's servers and relays belong to another coordinator."""
        start = self._start
        return start.has_changed_host or start.seat is None or start.seat.owner != seat.owner

    # what the workers do

    def begin_start(self, seat: Seat, host: Host, restart: int) -> None:
        """Note that all workers are started now, with this restart count."""
        name = self._reporter.name_host(host)
        self._start = _Start(seat, host.reply.owner.first_run, restart, self._now, name)
        self._start.run = self.identity.run
        self._process(Event.WORKERS_STARTED)

    def repeat_start(self, restart: int) -> None:
        """Note that the workers were started again in their seat, after a failure of their own."""
        self._start.restart, self._start.time, self._start.has_joined = restart, self._now, False
        self._process(Event.WORKERS_STARTED)

    def repeat_ending(self) -> None:
        """Look for a seat again, since the workers have exited and no leader has finished."""
        self._process(Event.ENDING_REPEATS)

    def accept_exit(self, worker: W, workers: Sequence[W]) -> bool:
        """Return whether the failure of one of ``workers`` has come with the loss of their job."""
        self._start.workers = workers
        # Workers that have missed the start share one restart, so that each buys one more round.
        has_waited = self._rounds > 1 and worker.has_missed_start
        if not (self._start.lost or has_waited or self._is_excused(worker)):
            return False
        self._start.lost.append(worker)
        self._process(Event.WORKER_LOST_JOB)
        return True

    def find_cause(self) -> W:
        """Return the worker that has failed by itself, or else the first that has lost its job."""
        return min(self._start.lost, key=self._is_excused)

    def _is_excused(self, worker: W) -> bool:
        """Return whether a worker has failed through no fault of its own."""
        if worker.has_lost_job or self._start.has_lost_host or self._reporter.is_host_silent:
            return True
        if worker.has_failed_in_node:
            return any(other.has_lost_job for other in self._start.workers)
        return self._has_waited_for_save(worker)

    def _has_waited_for_save(self, worker: W) -> bool:
        """Return whether ``start_timeout`` has passed for a worker while another machine saved."""
        waited = self._now - self._saving_elsewhere_since
        return worker.has_missed_start and 0 <= waited < self._settings.stall_timeout

    # decisions

    def decide(self, machine: Machine) -> Action:
        """Return what to do next.

        Raises:
            GradsumError: If the job was stopped, or this machine finds no place in it.
        """
        waited = self._now - self._entered
        awaits_leader = self._now < self._takeover_due and not self.has_other_leader
        if awaits_leader and self.is_job_finished and self.phase is Phase.CLEARING:
            return Action.WAIT
        if self.phase is Phase.SEEKING:
            return self._seek_seat(waited)
        if self.phase is Phase.CLEARING:
            return self._await_clearing(machine, waited)
        if self.phase is Phase.EXITING:  # a node's others have saved too, and may be blocked
            is_done = machine.is_node and not machine.is_saving
            limit = NODE_EXIT_TIMEOUT if is_done else self._settings.stall_timeout
            must_go = waited >= limit or not machine.has_workers
        elif not machine.has_workers:
            return self._end_with(Action.EXIT)
        else:
            must_go = self._is_in_the_way(machine, waited)
        if not must_go or self._may_be_saving_model(machine):
            return Action.WAIT
        self._process(Event.WORKERS_MUST_GO)
        return Action.KILL_WORKERS

    def _may_be_saving_model(self, machine: Machine) -> bool:
        """Return whether the leader runs the script's ending here, and can still complete it."""
        has_lost_sibling = self.phase is Phase.EXITING and machine.is_node
        return machine.is_in_ending and not has_lost_sibling

    def _end_with(self, action: Action) -> Action:
        self._process(Event.END)
        return action

    def _seek_seat(self, waited: float) -> Action:
        reporter, settings = self._reporter, self._settings
        job = f"job {reporter.report.job!r}"
        if self._end == LauncherState.STOPPED:
            text = f"{job} was stopped, so this machine does not start it again"
            raise GradsumError(text, hint="see the other machines; to resume, start all again")
        if self._end:
            self._note(f"{job} has finished, so this machine does not start it again")
            return self._end_with(Action.EXIT_AS_FINISHED)
        self._require_no_stranger()
        if (seat := self.find_seat()) and (host := self._election.host):
            self._note(failover_text.describe_start(reporter, host, seat.address))
            if (asked := reporter.report.rank) not in (None, seat.rank):
                self._note(f"rank {asked} is taken, so ranks here begin at {seat.rank}")
            reporter.report = reporter.report._replace(rank=seat.rank)
            return Action.START_WORKERS
        if waited > self._count_rounds() * settings.start_timeout:
            when = f" after {waited:.0f} s (start_timeout)"
            raise failover_text.describe_wait(reporter, when, joins=self._joins)
        if waited > settings.lease + settings.stall_warning and self._reminder.due(0, waited):
            error = failover_text.describe_wait(reporter, "", joins=self._joins)
            self._note(f"waiting: {error.message}; {error.hint}")
        return Action.WAIT

    def _count_rounds(self) -> int:
        """Return how many times this launcher waits ``start_timeout`` for a seat."""
        host = self._election.host
        if host is not None and host.is_running:
            return 1
        if self._is_unlisted and not self._has_reached_host:
            return 1
        return self._rounds

    def _require_no_stranger(self) -> None:
        """Refuse to begin a job beside a listed coordinator that may be running it already."""
        refusals = self._reporter.refusals
        is_known = any(reply.is_resuming for reply in self._election.replies)
        if self._start.seat is None and not is_known and refusals:
            address, refusal = next(iter(refusals.items()))
            text = f"cannot use the coordinator at {address} for --failover: {refusal.message}"
            raise ConfigError(text, peer=address, hint=refusal.hint)

    def _is_in_the_way(self, machine: Machine, waited: float) -> bool:
        """Return whether the workers wait for a job that will not start, or hold up the next."""
        host, start = self._election.host, self._start
        if self.phase is Phase.SAVING:
            is_awaited = host is not None and host.reply.stage == JobStage.WAITING
            return start.has_lost_host and is_awaited and waited > self._settings.stall_timeout
        if self.phase is Phase.TRAINING or machine.has_joined:
            return False
        if self._end:
            return True
        seat = self.find_seat()
        if seat is None or start.seat is None:
            return False
        has_other_name = start.run != self.identity.run
        return has_other_name or start.has_changed_host or seat.rank != start.seat.rank

    def _await_clearing(self, machine: Machine, waited: float) -> Action:
        if machine.has_workers:
            is_stuck = waited > self._settings.stall_timeout
            return self._end_with(Action.EXIT) if is_stuck else Action.WAIT
        action = self._judge_loss(machine) if self._start.lost else Action.COUNT_FREE_RESTART
        self._process(Event.END if action is Action.FAIL else Event.RESTART_ALLOWED)
        return action

    def _judge_loss(self, machine: Machine) -> Action:
        """Decide whether workers that have lost their job start again, and at what cost."""
        start, worker = self._start, self.find_cause()
        is_host_gone = start.has_changed_host or self._reporter.is_host_silent
        if is_host_gone or self._now - start.time > self._settings.stall_timeout:
            self._unexplained = 0
        elif not self._has_waited_for_save(worker):
            self._unexplained += 1
        is_free = self._is_excused(worker) and self._unexplained <= MAX_UNEXPLAINED
        has_missed_end = self._end and start.has_joined and not start.has_yielded
        if has_missed_end or not (is_free or machine.may_restart):
            return Action.FAIL
        cause = worker.describe_failure()
        is_planned = is_free and any(each.has_lost_job for each in start.lost)
        if is_planned and start.has_yielded:
            cause = "failover: the job here has ended for the one that is ahead"
        elif is_planned and is_host_gone and start.seat is not None:
            cause = f"failover: the job has lost its coordinator at {start.seat.address}"
        elif is_planned:
            cause = f"failover: {worker.cause or cause}"
        self._note(f"{cause}; starting all workers here again")
        return Action.COUNT_FREE_RESTART if is_free else Action.COUNT_RESTART
