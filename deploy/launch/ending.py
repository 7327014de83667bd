"""How a launcher's job ends: connects ``leader_wait`` to its workers and to its coordinator.

A launcher waits for the leader if it has ``--wait-for-leader``, or from the moment at which a
worker calls ``init`` for an elastic job. A command that never does so has no job, and no leader.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from gradsum.deploy.launch.final_save import FinalSave
from gradsum.deploy.launch.leader_wait import LeaderWait, Verdict, Workers, describe_loss
from gradsum.deploy.launch.options import Launch
from gradsum.deploy.service.child_processes import Child
from gradsum.deploy.service.events import ChildMonitor
from gradsum.deploy.service.node import NodeDirectory
from gradsum.proto.address import parse_addresses
from gradsum.proto.control import Ending, EndingReply, EndingReport, HeartbeatReply
from gradsum.settings.leader_notes import IF_ELASTIC, WAIT_VARIABLE, Entry, Stage
from gradsum.settings.table import Settings

if TYPE_CHECKING:
    from gradsum.proto.transport.standby_links import StandbyLinks

_INTERVAL: Final = 0.1  # shortest time between two looks at the workers' notes, in seconds
_LEADER_LOST: Final = 4  # the exit code for a leader that has left none, as for PeerLost


class JobEnding:
    """Reports on this machine's workers, and turns the job's outcome into an exit code.

    Attributes:
        wait: What the launcher knows of the end of its job.
        final_save: What its own workers have done about the final model.
        outcome: The announcement that decides the exit code, once the launcher follows one.
    """

    def __init__(
        self,
        launch: Launch,
        launcher: str,
        monitor: ChildMonitor,
        node: NodeDirectory,
        note: Callable[[str], None],
    ) -> None:
        settings = launch.settings or Settings()
        report = EndingReport(launcher, socket.gethostname(), launch.job, launch.run)
        patience = settings.start_timeout if launch.failover else settings.request_timeout
        self.wait = LeaderWait(
            report,
            settings,
            note,
            patience,
            is_standalone=bool(launch.servers),
            has_failover=bool(launch.failover),
        )
        self.final_save = FinalSave(monitor, node)
        self.outcome: EndingReport | None = None
        self._launch = launch
        self._settings = settings
        self._outlasts_outages = settings.origin("request_timeout") == "default"
        self._monitor = monitor
        self._node = node
        self._note = note
        has_coordinator = bool(launch.servers or launch.serve or launch.coordinator)
        self._can_report = has_coordinator and launch.settings is not None
        self._links: StandbyLinks | None = None
        self._coordinator: str | None = None
        self._sent: EndingReport | None = None
        self._sent_at = 0.0
        self._due = 0.0

    @property
    def variables(self) -> dict[str, str]:
        """The environment that makes the workers leave notes on their leader."""
        launch = self._launch
        if not self._can_report:
            return {}
        if launch.waits_for_leader or launch.min_workers or launch.join:
            return {WAIT_VARIABLE: "1"}
        return {WAIT_VARIABLE: IF_ELASTIC}

    @property
    def is_elastic(self) -> bool:
        """Whether the launcher's options or its workers say that the job is elastic."""
        if self._launch.min_workers or self._launch.join:
            return True
        return self._node.is_elastic or self._node.open_leader_notes().is_elastic

    @property
    def is_awaited(self) -> bool:
        """Whether the launcher waits for the leader, as far as ``poll`` has found."""
        return self._links is not None

    def _has_to_wait(self) -> bool:
        if not self._can_report:
            return False
        if self._launch.waits_for_leader:
            return True
        stages = (self._node.open_leader_notes(each).stage for each in self._list_workers())
        return self.is_elastic and any(stages)

    def _list_workers(self) -> list[Child]:
        return [child for child in self._monitor.children if not child.daemon]

    def poll(self, coordinator: str | None, *, at_once: bool) -> None:
        """Exchange news with the coordinator, if one is known and that is due."""
        now = time.monotonic()
        if now < self._due and not at_once:
            return
        self._due = now + _INTERVAL
        if self._links is None and self._has_to_wait():
            self._links = self._open_links()
        if self._links is not None:
            self._exchange(self._links, coordinator, now)

    def _open_links(self) -> StandbyLinks:
        # These need ZeroMQ, which the launcher of a fixed-size job does without.
        from gradsum.proto.transport.keys import keys_of
        from gradsum.proto.transport.standby_links import StandbyLinks

        return StandbyLinks(keys_of(self._settings, "worker"), self._settings.lease / 2)

    def _exchange(self, links: StandbyLinks, coordinator: str | None, now: float) -> None:
        if coordinator != self._coordinator:
            links.send(self.wait.report, {}, now)  # which closes the connections
            self._coordinator = coordinator
            self._sent = None
        for _, message in links.receive(now, explains=False):
            if isinstance(message, EndingReply):
                self.wait.receive(message, now)
            elif isinstance(message, HeartbeatReply) and self._outlasts_outages:
                self.wait.outage_limit = message.patience
        self.wait.observe(self._describe_workers())
        report = self.wait.report
        is_due = now - self._sent_at >= self._settings.heartbeat / 2
        if coordinator is not None and (is_due or report != self._sent):
            addresses = map(str, parse_addresses(coordinator))
            links.send(report, dict(enumerate(addresses)), now)
            may_be_cut_off = self.wait.outage_limit > 0 and self.wait.is_silent(now)
            links.probe_ports(now, is_silent=may_be_cut_off)
            self._sent = report
            self._sent_at = now

    def _describe_workers(self) -> Workers:
        workers = self._list_workers()
        notes = self._node.open_leader_notes()
        entry = notes.entry or Entry("", "", 0, 0)
        failure = self.final_save.find_failure()
        may_finish = not (self._monitor.signals or self._node.has_wrong_result)
        return Workers(
            are_working=any(map(self._is_working, workers)),
            has_finished=may_finish and any(map(self._has_finished_as_leader, workers)),
            have_joined=notes.entry is not None,
            has_checkpoint=notes.is_resumable,
            code=0 if failure is None else failure.code,
            job=entry.job,
            coordinator=entry.coordinator,
            members=(entry.lowest, entry.highest),
        )

    def _is_working(self, worker: Child) -> bool:
        """Return whether a worker runs, and does not wait for the start of a job.

        One that has no stage has not called ``init`` yet. A restarted one is going to, but the
        first one may be a command that never does.
        """
        if not worker.running:
            return False
        notes = self._node.open_leader_notes(worker)
        if notes.stage is None:
            return "GRADSUM_RESTART_COUNT" not in worker.env
        return notes.stage != Stage.OUTSIDE or notes.leads

    def _has_finished_as_leader(self, worker: Child) -> bool:
        if worker.running or worker.code or worker.left:
            return False
        notes = self._node.open_leader_notes(worker)
        if notes.has_leader or notes.stage is not None:
            return notes.leads and not notes.is_late
        # Its command has not joined any job.
        return self._launch.waits_for_leader and worker.env.get("RANK") == "0"

    def has_left_loop(self, workers: list[Child]) -> bool:
        """Return whether any of these workers has completed its training loop."""
        return any(self._node.open_leader_notes(each).stage == Stage.TRAINED for each in workers)

    def has_stayed_outside(self, worker: Child) -> bool:
        """Return whether a worker has not been admitted to a job."""
        return self._node.open_leader_notes(worker).stage in (None, Stage.OUTSIDE)

    def is_overtaken(self) -> bool:
        """Return whether the job has ended while this machine's workers are starting again."""
        if self.outcome is None and self.wait.report.stage in (Ending.STARTING, Ending.REPEATING):
            self.outcome = self.wait.outcome
        return self.outcome is not None

    def await_leader(
        self, pause: Callable[[], bool], has_finished: Callable[[], bool], *, may_restart: bool
    ) -> bool:
        """Wait for the job's outcome, and return True if the workers must start again instead.

        Args:
            pause: Waits a moment, and returns whether the launcher goes on.
            has_finished: Tells whether the launcher has learned of the leader's success otherwise.
            may_restart: Whether the launcher can start its workers again.
        """
        may_go_alone = not (self._launch.waits_for_leader or self.final_save.has_led)
        self.wait.begin_wait(time.monotonic())
        while True:
            now = time.monotonic()
            if self.wait.may_have_missed_outcome(now) and has_finished():
                self.outcome = EndingReport("", "", "", "", Ending.FINISHED.value)
                return False
            has_exited = self._links is not None and self._links.is_refused
            verdict = self.wait.decide(
                now, may_restart=may_restart, may_go_alone=may_go_alone, has_exited=has_exited
            )
            if verdict is Verdict.END:
                self.outcome = self.wait.outcome
            elif verdict is Verdict.GO_ALONE:
                self._note(
                    "no launcher reports on this job's leader, so only the leader's own exit code "
                    "tells whether it has saved the final model"
                )
            if verdict is not Verdict.WAIT or not pause():
                return verdict is Verdict.REPEAT

    def spread_outcome(self, is_host: Callable[[], bool], *, is_stopped: bool) -> None:
        """Stay until the other launchers can learn how the job has ended."""
        if not self.is_awaited:
            return
        if is_stopped:
            self.wait.announce(Ending.STOPPED)
        since = time.monotonic()
        while not self._monitor.signals:
            if self.wait.has_spread_outcome(time.monotonic(), since, is_host=is_host()):
                return
            self._monitor.tick(0.05)

    def report(self, *, has_left: bool) -> int:
        """Report the end of a launch that has no failure of its own, and return the exit code."""
        launch = self._launch
        outcome = self.outcome
        if outcome is None and (failure := self.final_save.find_failed_ending()) and has_left:
            self._note(f"the final model may be missing: {failure.describe_failure()}")
            return launch.unsaved_exit_code or failure.launcher_code
        if outcome is None and has_left:
            return launch.leave_exit_code
        if outcome is None:
            return self._report_success(has_saved=self.final_save.is_done_here)
        if outcome.stage == Ending.STOPPED:
            self._note(f"the job was ended on {outcome.host}; see the output there")
            return 1
        if outcome.stage != Ending.FINISHED:
            self._note(describe_unsaved(outcome, self.final_save.describe_checkpoint()))
            return launch.unsaved_exit_code or outcome.code or _LEADER_LOST
        place = f" on {outcome.host}" if outcome.host else ""
        self._note(f"the leader has finished{place}")
        return self._report_success(has_saved=outcome.launcher == self.wait.report.launcher)

    def _report_success(self, *, has_saved: bool) -> int:
        self.final_save.remove_leftovers()
        if self._launch.finished_file is not None:
            self._launch.finished_file.touch()
        if self._launch.saved_file is not None and has_saved:
            self._launch.saved_file.touch()
        return 0

    def close(self) -> None:
        """Stop reporting."""
        if self._links is not None:
            self._links.close()


def describe_unsaved(outcome: EndingReport, checkpoint: str) -> str:
    """Return the line for a job without a leader. ``checkpoint`` is a clause that names that."""
    text = f"the leader {describe_loss(outcome.code)}, so the final model may be missing"
    if not outcome.has_checkpoint:
        return (
            f"{text}. The job cannot repeat its ending, since no machine that remains has a "
            "checkpoint of state.autosave() or of the elastic Trainer"
        )
    place = f"; {checkpoint}" if checkpoint else ""
    return (
        f"{text}. {outcome.host} has no restart left (--max-restarts){place}. Correct the cause, "
        "and run the commands of all machines again"
    )
