"""Decides how a job ends whose launchers wait for its leader (E14). No I/O.

- The launcher on which the leader's command exits with 0 announces that the job has finished.
- Any other launcher whose workers have exited waits, while some launcher's workers still work.
- If none works and none has finished, all start their workers again, which resume the checkpoint.
- The first one that cannot do so announces that the model is unsaved.
- A leader that something else has started has nobody to report on it, and a launcher that comes
  after the end finds nobody. Unless the user insists, the launcher then has its workers' result.

Saving or uploading a model may take any time. So the deadline of the wait is the lease within which
a working launcher has to report again, and it does not limit the leader's command.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from typing import Final, NamedTuple

from gradsum.errors import Unreachable
from gradsum.proto.control import OUTCOMES, Ending, EndingReply, EndingReport
from gradsum.repeated_warning import Reminder
from gradsum.settings.table import Settings

QUIET_HEARTBEATS: Final = 2  # in which a launcher that has just finished says so
ANNOUNCING_LEASES: Final = 3  # which allow for the election of another coordinator


class Verdict(enum.Enum):
    """What a launcher without workers has to do next."""

    WAIT = enum.auto()
    REPEAT = enum.auto()  # start the workers again
    END = enum.auto()  # with ``outcome``
    GO_ALONE = enum.auto()  # no launcher reports on the leader


class Workers(NamedTuple):
    """What a launcher knows of its own workers.

    Attributes:
        are_working: Whether any runs, and does not wait for the start of a job.
        has_finished: Whether the leader is among them, and its command has exited with 0.
        have_joined: Whether any has ever been in a running job.
        has_checkpoint: Whether they have left their loop with a checkpoint on this machine.
        code: The exit code of the leader, if that has failed here.
        job: The coordinator's name for their job, or "" if they have not learned it.
        coordinator: The ID of the coordinator of their last job.
        members: The lowest and highest incarnation in their plans under that coordinator.
    """

    are_working: bool
    has_finished: bool
    have_joined: bool
    has_checkpoint: bool
    code: int = 0
    job: str = ""
    coordinator: str = ""
    members: tuple[int, int] = (0, 0)


class LeaderWait:
    """One launcher's view of the end of its job.

    Args:
        patience: The seconds for which a waiting launcher does without a coordinator.
        is_standalone: Whether the coordinator is its own, and so has heard all reports.
        has_failover: Whether another coordinator takes over from one that is gone.

    Attributes:
        report: What is sent to the job's coordinator.
        outage_limit: The seconds for which a coordinator that may be cut off is waited for (E17a).
        has_repeated: Whether this launcher has started its workers again for the job's ending.
    """

    def __init__(
        self,
        report: EndingReport,
        settings: Settings,
        note: Callable[[str], None],
        patience: float,
        *,
        is_standalone: bool = False,
        has_failover: bool = False,
    ) -> None:
        self.report = report
        self.outage_limit = 0.0
        self.has_repeated = False
        self._settings = settings
        self._note = note
        self._patience = patience
        self._is_standalone = is_standalone
        self._has_failover = has_failover
        self._has_company = False  # it has heard of another launcher that has no outcome
        self._is_unwatched = False
        self._reminder = Reminder()
        self._reply: EndingReply | None = None
        self._heard = -math.inf
        self._since = 0.0  # when it began to wait
        self._quiet_since = math.inf  # the first of the last replies in which nobody works
        self._idle = Ending.STARTING  # its stage while its workers do not work

    @property
    def outcome(self) -> EndingReport | None:
        """The announcement of how the job has ended, once this launcher has to follow it."""
        if self.report.stage in OUTCOMES:
            return self.report
        is_waiting = self.report.stage == Ending.WAITING
        may_be_next_run = not (self.report.has_joined or is_waiting)
        if self._reply is None or may_be_next_run or self.report.stage == Ending.WORKING:
            return None
        return self._reply.outcome

    @property
    def is_alone_without_checkpoint(self) -> bool:
        """Whether workers that start now would have neither a job to join nor a checkpoint."""
        reply = self._reply
        has_others = reply is not None and any((reply.working, reply.has_checkpoint, reply.outcome))
        return not (has_others or self.report.has_checkpoint)

    @property
    def is_heard(self) -> bool:
        """Whether the coordinator has answered a report of this launcher's present stage."""
        return self._reply is not None and self._reply.stage == self.report.stage

    def observe(self, workers: Workers) -> None:
        """Put the state of this machine's workers into the report."""
        if self.report.stage in OUTCOMES:
            return
        if workers.are_working and self._idle == Ending.REPEATING:
            self._idle = Ending.STARTING
        stage = Ending.WORKING if workers.are_working else self._idle
        if workers.has_finished:
            stage = Ending.FINISHED
        if workers.have_joined > self.report.has_joined:
            self._reply = None  # its outcome may be that of an earlier run
        self.report = self.report._replace(
            job=workers.job or self.report.job,
            stage=stage.value,
            has_joined=workers.have_joined,
            has_checkpoint=workers.has_checkpoint,
            code=workers.code,
            coordinator=workers.coordinator,
            members=workers.members,
        )

    def receive(self, reply: EndingReply, now: float) -> None:
        """Take note of the coordinator's reply, unless it answers a report of an earlier stage."""
        if reply.working or reply.untold:
            self._has_company = True
        if reply.stage != self.report.stage:
            return
        # This is no outcome, but the coordinator's word that no launcher reports on the leader.
        self._is_unwatched = reply.outcome is not None and reply.outcome.stage == Ending.GONE
        if self._is_unwatched:
            reply = reply._replace(outcome=None)
        is_quiet = reply.stage == Ending.WAITING and not reply.working
        self._quiet_since = min(self._quiet_since, now) if is_quiet else math.inf
        if self._reply is not None and self._reply.outcome is not None:
            reply = reply._replace(outcome=self._reply.outcome)  # which a new coordinator lacks
        self._reply = reply
        self._heard = now

    def begin_wait(self, now: float) -> None:
        """Note that all workers here have exited."""
        self._since = now
        self._quiet_since = math.inf
        self._set_idle(Ending.WAITING)
        if self.outcome is None:
            self._note("waiting for the leader's command to finish")

    def announce(self, outcome: Ending) -> None:
        """Tell the other launchers how the job has ended, unless this one has done so."""
        if self.report.stage not in OUTCOMES:
            self.report = self.report._replace(stage=outcome.value)

    def leave(self) -> None:
        """Tell the other launchers that this one starts no further workers."""
        self._set_idle(Ending.GONE)

    def _set_idle(self, stage: Ending) -> None:
        self._idle = stage
        if self.report.stage not in OUTCOMES:
            self.report = self.report._replace(stage=stage.value)

    def is_silent(self, now: float) -> bool:
        """Return whether the coordinator has not answered for a lease."""
        return self._find_recent_reply(now) is None

    def decide(
        self, now: float, *, may_restart: bool, may_go_alone: bool = False, has_exited: bool = False
    ) -> Verdict:
        """Return what a launcher that waits has to do next.

        With ``may_go_alone``, it does not insist on a leader that no launcher reports on.
        ``has_exited`` means that the coordinator's machine refuses connections.

        Raises:
            Unreachable: If no coordinator answers.
        """
        settings = self._settings
        reply = self._reply
        if self.outcome is not None:
            return Verdict.END
        silence = now - max(self._heard, self._since)
        has_come_late = not (self.report.has_joined or self._has_company)
        if may_go_alone and has_come_late and silence > settings.lease:
            return Verdict.GO_ALONE
        patience = self._patience
        if not has_exited:
            patience = max(patience, self.outage_limit)
        if silence > patience:
            raise Unreachable(
                f"no coordinator has answered for {patience:g} s, so it is unknown whether "
                f"the leader of job {self.report.job!r} has finished",
                hint="look for the final model on the leader's machine, or run all commands "
                "again; the coordinator needs the same release of gradsum as the launchers",
            )
        if reply is None:
            return Verdict.WAIT
        self._remind(reply, now)
        if self._heard - self._quiet_since < QUIET_HEARTBEATS * settings.heartbeat:
            return Verdict.WAIT
        if reply.age < settings.lease and not self._is_standalone:
            return Verdict.WAIT  # a new coordinator has yet to hear from some launchers
        is_unwatched = self._is_unwatched or not self._has_company
        if may_go_alone and is_unwatched and not reply.code:
            return Verdict.GO_ALONE
        if may_restart and reply.has_checkpoint:
            self._note(
                f"the leader {describe_loss(reply.code)} before its command has finished; starting "
                "all workers here again, so that the script's ending runs from the last checkpoint"
            )
            self.has_repeated = True
            self._set_idle(Ending.REPEATING)
            return Verdict.REPEAT
        self.report = self.report._replace(has_checkpoint=reply.has_checkpoint, code=reply.code)
        self.announce(Ending.UNSAVED)
        return Verdict.END

    def _remind(self, reply: EndingReply, now: float) -> None:
        waited = now - self._since
        is_long = waited > self._settings.stall_timeout
        if reply.working and is_long and self._reminder.due(self._since, now):
            self._note(
                f"still waiting after {waited:.0f} s for the command on {', '.join(reply.working)}"
                "; if it hangs, end it there"
            )

    def _find_recent_reply(self, now: float) -> EndingReply | None:
        return self._reply if now - self._heard <= self._settings.lease else None

    def may_have_missed_outcome(self, now: float) -> bool:
        """Return whether this launcher knows neither an outcome nor a command that still runs."""
        reply = self._find_recent_reply(now)
        return self.outcome is None and not (reply is not None and reply.working)

    def has_followers(self, now: float, since: float) -> bool:
        """Return whether others still await the outcome of a job that has ended at ``since``."""
        reply = self._find_recent_reply(now)
        if reply is None or not reply.untold:
            return False
        return bool(reply.working) or now - since <= self._settings.stall_timeout

    def has_spread_outcome(self, now: float, since: float, *, is_host: bool) -> bool:
        """Return whether this launcher may exit, which has wanted to from the time ``since`` on.

        The one that announces the outcome stays until a coordinator has it for all the others. The
        coordinator's own launcher stays until they have fetched it.
        """
        settings = self._settings
        reply = self._reply
        is_announcing = self.report.stage in OUTCOMES
        if self.outcome is None or not (is_announcing or is_host):
            return True
        if now - since > ANNOUNCING_LEASES * settings.lease:
            return True
        if self.report.stage == Ending.STOPPED and not self._has_failover:
            # A coordinator exits with the job that it stops on SIGINT, or if it has --once.
            if now - max(self._heard, since) > settings.suspect:
                return True
        if reply is None or reply.stage != self.report.stage:
            return False
        age = reply.age + now - self._heard  # a coordinator with --once may have exited since
        has_heard_all = self._is_standalone or age >= 2 * QUIET_HEARTBEATS * settings.heartbeat
        return has_heard_all and not (is_host and reply.untold)


def describe_loss(code: int) -> str:
    """Return what has happened to a leader with this exit code, which is 0 if it is unknown."""
    return f"has failed with exit code {code}" if code else "was lost"
