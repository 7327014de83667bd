"""Connects the decisions of ``leader_wait`` to a launcher's workers and to its coordinator."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from typing import Final

from gradsum.deploy.launch.child_processes import Child
from gradsum.deploy.launch.events import ChildMonitor
from gradsum.deploy.launch.final_save import FinalSave
from gradsum.deploy.launch.leader_wait import LeaderWait, Workers, describe_loss
from gradsum.deploy.launch.node import NodeDirectory
from gradsum.deploy.launch.options import Launch
from gradsum.proto.address import parse_addresses
from gradsum.proto.control import EndingReply, EndingReport
from gradsum.proto.transport.keys import keys_of
from gradsum.proto.transport.standby_links import StandbyLinks
from gradsum.settings.leader_notes import Entry, Stage
from gradsum.settings.table import Settings

_INTERVAL: Final = 0.1  # shortest time between two looks at the workers' notes, in seconds


class JobEnding:
    """Reports on this machine's workers, for a launcher with ``--wait-for-leader``.

    Attributes:
        wait: What the launcher knows of the end of its job.
    """

    def __init__(
        self,
        launch: Launch,
        settings: Settings,
        launcher: str,
        monitor: ChildMonitor,
        node: NodeDirectory,
        note: Callable[[str], None],
    ) -> None:
        report = EndingReport(launcher, socket.gethostname(), launch.job, launch.run)
        patience = settings.start_timeout if launch.failover else settings.request_timeout
        self.wait = LeaderWait(report, settings, note, patience)
        self._settings = settings
        self._monitor = monitor
        self._node = node
        self._links = StandbyLinks(keys_of(settings, "worker"), settings.lease / 2)
        self._coordinator: str | None = None
        self._sent: EndingReport | None = None
        self._sent_at = 0.0
        self._due = 0.0

    def poll(self, coordinator: str | None, final_save: FinalSave, *, at_once: bool) -> None:
        """Exchange news with the coordinator, if one is known and that is due."""
        now = time.monotonic()
        if now < self._due and not at_once:
            return
        self._due = now + _INTERVAL
        if coordinator != self._coordinator:
            self._links.send(self.wait.report, {}, now)  # which closes the connections
            self._coordinator = coordinator
            self._sent = None
        for _, message in self._links.receive(now, explains=False):
            if isinstance(message, EndingReply):
                self.wait.receive(message, now)
        self.wait.observe(self._describe_workers(final_save))
        report = self.wait.report
        is_due = now - self._sent_at >= self._settings.heartbeat / 2
        if coordinator is not None and (is_due or report != self._sent):
            addresses = map(str, parse_addresses(coordinator))
            self._links.send(report, dict(enumerate(addresses)), now)
            self._sent = report
            self._sent_at = now

    def _describe_workers(self, final_save: FinalSave) -> Workers:
        workers = [child for child in self._monitor.children if not child.daemon]
        notes = self._node.open_leader_notes()
        entry = notes.entry or Entry("", "", 0, 0)
        failure = final_save.find_failure()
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
        stage = self._node.open_leader_notes(worker).stage
        if stage is None:
            return "GRADSUM_RESTART_COUNT" not in worker.env
        return stage != Stage.OUTSIDE

    def _has_finished_as_leader(self, worker: Child) -> bool:
        if worker.running or worker.code or worker.left:
            return False
        notes = self._node.open_leader_notes(worker)
        if notes.has_leader or notes.stage is not None:
            return notes.leads and not notes.is_late
        return worker.env.get("RANK") == "0"  # of a command that has not joined any job

    def has_left_loop(self, workers: list[Child]) -> bool:
        """Return whether any of these workers has completed its training loop."""
        return any(self._node.open_leader_notes(each).stage == Stage.TRAINED for each in workers)

    def has_stayed_outside(self, worker: Child) -> bool:
        """Return whether a worker has not been admitted to a job."""
        return self._node.open_leader_notes(worker).stage in (None, Stage.OUTSIDE)

    def close(self) -> None:
        """Stop reporting."""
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
