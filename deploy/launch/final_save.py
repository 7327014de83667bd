"""Tells whether this machine has to save the final model, and has failed to.

The leader of an elastic job has that duty. If it fails after the last step, its restart finds no
job to join. Its failure then stands, unless another worker has taken over.
"""

from __future__ import annotations

import shutil

from gradsum.deploy.service.child_processes import Child
from gradsum.deploy.service.events import ChildMonitor
from gradsum.deploy.service.node import NodeDirectory
from gradsum.settings.leader_notes import Stage


class FinalSave:
    """Combines the workers' notes on their leader with their exits."""

    def __init__(self, monitor: ChildMonitor, node: NodeDirectory) -> None:
        self._monitor, self._node = monitor, node
        self._causes: dict[str, Child] = {}  # the first failure of each start of the node

    def record_exit(self, child: Child) -> None:
        """Note a child that has just exited."""
        if child.code and not child.daemon and self._node.is_elastic:
            self._causes.setdefault(child.env["GRADSUM_NODE"], child)

    def _find_leader(self) -> Child | None:
        """Return the last leader if it ran here, or its restart that has finished the script."""
        workers = [child for child in reversed(self._monitor.children) if not child.daemon]
        leader = next((each for each in workers if self._node.open_leader_notes(each).leads), None)
        if leader is None:
            return None
        last = self._find_last_start(leader)
        return last if self._has_finished(last) else leader

    def _find_last_start(self, worker: Child) -> Child:
        workers = (child for child in reversed(self._monitor.children) if not child.daemon)
        return next(each for each in workers if each.env["LOCAL_RANK"] == worker.env["LOCAL_RANK"])

    def _has_finished(self, worker: Child) -> bool:
        is_late = self._node.open_leader_notes(worker).is_late
        return not (worker.running or worker.code or worker.left or is_late)

    @property
    def leads(self) -> bool:
        """Whether the leader is here, and runs or has finished."""
        leader = self._find_leader()
        return leader is not None and not leader.code

    @property
    def has_led(self) -> bool:
        """Whether the last leader that this machine knows of has run here."""
        return self._find_leader() is not None

    @property
    def is_in_ending(self) -> bool:
        """Whether the leader runs here, and has left its training loop."""
        leader = self._find_leader()
        if leader is None or not leader.running:
            return False
        return self._node.open_leader_notes(leader).stage in (Stage.LEFT_LOOP, Stage.TRAINED)

    @property
    def is_done_here(self) -> bool:
        """Whether the leader has finished here, or any worker of a job without one."""
        if self._node.open_leader_notes().has_leader:
            return self.leads
        return any(self._has_finished(each) for each in self._monitor.children if not each.daemon)

    def find_failure(self) -> Child | None:
        """Return the worker whose failure has ended the last leader, if that ran here."""
        leader = self._find_leader()
        if leader is None or not leader.code or leader.is_leaving:
            return None
        return self._causes.get(leader.env["GRADSUM_NODE"], leader)

    def find_failed_ending(self) -> Child | None:
        """Return the same, but only if that leader had completed its training loop."""
        leader = self._find_leader()
        if leader is None or self._node.open_leader_notes(leader).stage != Stage.TRAINED:
            return None
        return self.find_failure()

    def remove_leftovers(self) -> None:
        """Delete the checkpoints that were kept only so that the ending could be repeated."""
        for directory in self._node.open_leader_notes().list_leftovers():
            shutil.rmtree(directory, ignore_errors=True)

    def describe_checkpoint(self) -> str:
        """Return a clause that names the last checkpoint, or "" if none is known."""
        place = self._node.open_leader_notes().checkpoint
        return place and f"the last checkpoint is in {place}"
