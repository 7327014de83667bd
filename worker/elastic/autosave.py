"""``State.autosave``: resumes from a directory, and saves there at intervals and before the end.

A save is collective, so every decision follows from values that all ranks share: the State's
counters and the roster of the last fence. When the job ends, each disk gets a copy (rescue.py).
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from gradsum.errors import GradsumError, PeerLost, UsageError
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.members.stop_notes import SavePhase
from gradsum.settings.leader_notes import LeaderNotes, Stage
from gradsum.worker.calls.agreement import run_on_all
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.leader import Leader
from gradsum.worker.elastic.lineage import Stamp
from gradsum.worker.elastic.rescue import (
    Checkpoints,
    Position,
    has_job_failed,
    is_job_end,
    is_job_lost,
    rescue_state,
)
from gradsum.worker.elastic.run_tracker import RunTracker
from gradsum.worker.elastic.save_status import (
    SaveReporter,
    describe_save_error,
    make_sendable,
)
from gradsum.worker.features.components import LocalStepper, Resource
from gradsum.worker.features.nodes import Node
from gradsum.worker.session.loader_signals import shield_loaders
from gradsum.worker.session.save_report import save_report

_LOG = logging.getLogger("gradsum.worker")


class Autosave(Resource):
    """Decides when a State is saved. It saves nothing until ``enable`` is called."""

    def __init__(self, client: Client) -> None:
        self.is_accumulating = False  # a checkpoint would lack the gradients so far
        self.is_saving = False
        self.tracker: RunTracker | None = None  # set by the front end before the first ``sync``
        self._client, self._session = client, client.session
        self._drain = client.session.drain
        self._checkpoints: Checkpoints | None = None
        self._directory, self._every = Path(), 0
        self._saved: Position = (0, 0)
        self._fence: int | None = None
        self._ranks: tuple[int, ...] = ()  # at that fence
        self._hosts: dict[int, str] = {}  # by rank
        self._has_postponed = self._has_left_loop = False
        self._is_save_lost = False  # no node that remains has the last checkpoint
        self._can_rescue = False  # a boundary has been recorded since the last rescue
        self._position: Position = (0, 0)  # of the last ``sync``
        self._reporter = SaveReporter(client)

    @property
    def is_enabled(self) -> bool:
        """Whether the State has a directory."""
        return self._checkpoints is not None

    @property
    def stamp(self) -> Stamp | None:
        """The stamp for a checkpoint of the State; before the loop, that of the one it loaded."""
        if self.tracker is None:
            return None
        if self.tracker.stamp is None and self.tracker.loaded is not None:
            return self.tracker.loaded.stamp
        return self.tracker.stamp

    def enable(self, checkpoints: Checkpoints, every: int) -> None:
        """Save to ``checkpoints`` from the State's first ``sync`` on."""
        if self._checkpoints is not None or self._fence is not None:
            raise UsageError(
                "state.autosave() was called twice, or after the training loop had begun",
                hint="call it once, right after creating the State",
            )
        self._directory, self._every, self._checkpoints = checkpoints.directory, every, checkpoints
        self._client.features.add(self)
        LeaderNotes(os.environ).write_checkpoint(f"{self._directory.absolute()}, if one was saved")
        rescues = checkpoints.siblings is not None and self._session.settings.survivor_saves
        save_report.record_autosave(self._directory, rescues=rescues)
        if self._drain is not None:  # a job of fixed size needs batches up to its save too
            shield_loaders()

    def disable(self) -> None:
        """Save nothing more, and give SIGTERM back to the script."""
        if self._reporter.status.phase == SavePhase.TRAINING:  # a Trainer may have saved since
            is_saved = self._saved > self._position
            self._reporter.update(SavePhase.SAVED if is_saved else SavePhase.ENDING)
        self._checkpoints = None
        self._client.features.remove(self)
        if self._drain is not None:
            self._drain.end_loop()

    def note_saved(self, position: Position) -> None:
        """Note a checkpoint of the job, also one that the front end has saved on its own."""
        self._saved = position
        save_report.record_step(position[0], position[0])
        if self._drain is not None:
            self._reporter.update(step=position[0], is_here=self._is_on_disk(position))

    def _is_on_disk(self, position: Position) -> bool:
        """Return whether this rank finds a checkpoint. Only one rank of each node looks."""
        checkpoints = self._checkpoints
        if checkpoints is None or position == (0, 0):
            return False
        if checkpoints.siblings is None:  # all ranks have written it
            return True
        if checkpoints.siblings.node.local_rank:
            return False
        return _find_newest(checkpoints) >= position

    def record_boundary(self) -> None:
        """Note that this is a step boundary, if this node could save it alone."""
        checkpoints = self._checkpoints
        if checkpoints is None or checkpoints.siblings is None or self._session.alone:
            return
        if not self._session.settings.survivor_saves:
            return
        if not self.is_accumulating and not self._client.features.select(LocalStepper):
            checkpoints.record_boundary()
            self._can_rescue = True

    @contextlib.contextmanager
    def enclose_sync(self) -> Iterator[None]:
        """Record the boundary of a ``State.sync``, and save it if the job fails there."""
        fence = self._fence
        try:
            self._client.apply_delayed_steps()
            if fence is not None:
                self.record_boundary()
            yield
        except GradsumError as error:
            if is_job_end(error):
                self.rescue()
            raise

    def rescue(self, saved: Position | None = None) -> None:
        """Save the last boundary on this node's disk, without the job; see ``rescue_state``."""
        checkpoints, can_rescue, self._can_rescue = self._checkpoints, self._can_rescue, False
        if not can_rescue or checkpoints is None or checkpoints.siblings is None:
            return
        may_delete = self.tracker.may_delete if self.tracker else lambda: True
        self._reporter.update(SavePhase.SAVING)
        rescue_state(self._client, checkpoints.siblings, checkpoints, saved, may_delete)
        newest = _find_newest(checkpoints)
        if newest >= (saved or self._position):
            self._reporter.update(SavePhase.SAVED, step=newest[0], is_here=True)
        else:  # with ``saved``, only this node's copy is missing
            self._reporter.update(SavePhase.FAILED if saved is None else SavePhase.SAVED)

    def rescue_if_failed(self) -> None:
        """Save if the job has failed. A coordinator that is only silent may return."""
        if has_job_failed(self._client):
            self.rescue()

    def close(self) -> None:
        """Save if the script ends after it has lost the job."""
        error = sys.exception() or getattr(sys, "last_value", None)
        if self._has_left_loop and error is not None and self.tracker is not None:
            self.tracker.reopen_stage()
        if is_job_lost(self._client):
            self.rescue()

    def abort(self) -> None:
        self.close()

    def pass_fence_point(self, position: Position) -> None:
        """Pass the session's fence point, and save if the job ends there."""
        if self._checkpoints is None or self._drain is None:
            self._session.pass_fence_point()
            return
        self._drain.is_accumulating = self.is_accumulating
        if self._drain.is_short:  # it may wait here for more workers, in vain
            self._save(position)
        try:
            self._session.pass_fence_point()
        except (SystemExit, GradsumError) as error:
            if isinstance(error, GradsumError) and not is_job_end(error):
                raise
            if isinstance(error, GradsumError) and self._postpone_failure():
                return
            if self._drain.is_last:
                self._save(position)
                self.rescue(self._saved)  # the disk of the node that has saved may vanish with it
                self._reporter.update(SavePhase.SAVED)
            self._drain.stop_saving()
            raise

    def _postpone_failure(self) -> bool:
        """Return True once if the job's error should wait for the next step's gradients.

        Another rank of the node may have passed this boundary, and wait in a collective of the
        forward pass. It can only agree to a rescue after this rank has taken part in that.
        """
        node = self._client.features.find(Node)
        if self._has_postponed or not self._can_rescue or node is None or node.size == 1:
            return False
        self._has_postponed = has_job_failed(self._client)
        return self._has_postponed

    def end_sync(self, position: Position) -> None:
        """Save if that is due, now that all ranks have the same state."""
        roster, before = self._session.roster, self._fence
        has_lost = bool(set(self._ranks) - (set(roster.ranks) - set(roster.joined)))
        self._fence, self._ranks = roster.fence, roster.ranks
        if self._checkpoints is None and self.tracker is None:
            return
        if self._drain is not None and self._checkpoints is not None:
            self._drain.saves = True
        position, is_new_fence = (int(position[0]), int(position[1])), before != roster.fence
        if is_new_fence:
            self.record_boundary()  # the handover may have replaced the state
        has_new_ranks = before is None or (is_new_fence and bool(roster.joined))
        if self.tracker is not None:
            self.tracker.note_position(position)
            if has_new_ranks:
                has_lost |= self.tracker.settle_disks(position, roster.fence)
        if self._checkpoints is None:
            return
        self._position = position
        directory = make_sendable(str(self._directory.absolute()))
        self._reporter.update(SavePhase.TRAINING, directory=directory)
        is_starting = False
        if has_new_ranks:
            is_starting = self._agree(position, is_new=before is None)
        if is_new_fence and not is_starting:
            self._look_for_last_save(self._checkpoints, has_lost)
        save_report.record_step(position[0], self._saved[0])
        if self._reporter.is_stop_due and not self.is_accumulating:
            self._save_and_stop(position)
        is_due = self._every and position[0] // self._every != self._saved[0] // self._every
        is_due = (is_due or self._is_save_lost) and not self.is_accumulating
        if is_due or (is_new_fence and self._drain and self._drain.is_short):
            self._save(position)
        save_report.record_training()

    def _save_and_stop(self, position: Position) -> NoReturn:
        """Save for ``gradsum stop`` or a coordinator that exits, and raise its error. Collective.

        No rank may leave before all disks have their copy, since its launcher would end the
        daemons and the node's other ranks.
        """
        if self._drain is not None:
            self._drain.is_last = True
        self._reporter.update(SavePhase.SAVING)
        try:
            self._save(position)
        except Exception as error:  # raising it would make the launcher restart the job
            _LOG.error("cannot save step %d in %s: %s", position[0], self._directory, error)
            self._reporter.update(SavePhase.SAVING, error=describe_save_error(error))
            self.rescue()
            if self._reporter.status.phase != SavePhase.SAVED:
                self._reporter.update(SavePhase.FAILED)
        else:
            self.rescue(self._saved)
            self._reporter.update(SavePhase.SAVED)
        with contextlib.suppress(GradsumError):  # the stop ends this wait too
            self._session.gather("the save before a stop", None)
        raise self._reporter.wait_for_end()

    def _look_for_last_save(self, checkpoints: Checkpoints, has_lost: bool) -> None:
        """Find out whether the last checkpoint has gone with a node. Collective."""
        if checkpoints.siblings is None or not self._session.elastic:
            return
        tag = f"disks at fence {self._fence}"
        has_lost &= self._session.settings.survivor_saves  # else saves keep to their schedule
        if not any(self._session.gather(tag, has_lost).values()) or self._saved == (0, 0):
            return
        newest = None if checkpoints.siblings.node.local_rank else checkpoints.find_newest()
        found = self._session.gather(tag, newest is not None and newest >= self._saved)
        self._is_save_lost = not any(found.values())

    def end_loop(self, position: Position) -> None:
        """Save after the last iteration, so that the same command repeats none."""
        if self._session.solo is not None:  # the other ranks are in a later loop
            return
        self.is_accumulating = self._has_left_loop = False
        leader = self._client.features.find(Leader)
        if leader is not None:
            leader.end_last_step()
        with self.enclose_sync() if self.is_enabled else contextlib.nullcontext():
            if position != self._saved:
                self._save(position)
            if self._session.elastic:  # the leader may yet be lost while it exports the model
                self.rescue(self._saved)
        if self.is_enabled:
            save_report.record_safe_state()
            self._reporter.update(SavePhase.SAVED)
        self.note_ending(is_complete=True)
        if leader is not None:
            place = f"{self._directory.absolute()} (step {position[0]})"
            leader.end_training(place if self.is_enabled else "")
        if self.tracker is not None:
            self.tracker.end_stage()
        host = self._hosts.get(min(self._session.ranks))
        if host and self._session.elastic and not self._session.local_rank:
            _LOG.info("the loop has finished; its state is in %s on %s", self._directory, host)
        if self._drain is not None:
            self._drain.end_loop(is_complete=True)

    def note_ending(self, *, is_complete: bool) -> None:
        """Tell a launcher that waits for the leader whether a restart would find a checkpoint.

        A loop that is not ``is_complete`` was left by a ``break``, or by an error in training.
        """
        notes = LeaderNotes(os.environ)
        checkpoints = self._checkpoints
        if not notes.is_awaited or self._session.alone:
            return
        if checkpoints is None:
            notes.write_resumable(False)
        elif checkpoints.siblings is None or not checkpoints.siblings.node.local_rank:
            with contextlib.suppress(OSError):
                notes.write_resumable(checkpoints.find_newest() is not None)
        if is_complete:
            notes.write_stage(Stage.TRAINED)

    def warn_if_finished(self) -> None:
        """Warn if a first launch, whose loop has had no iteration, has resumed a checkpoint."""
        tracker = self.tracker
        if tracker is None or tracker.source is None or tracker.is_restart:
            return
        source = tracker.source
        is_of_run = source.stamp is not None and source.stamp.run == tracker.run
        if not is_of_run and self._session.rank == min(self._session.ranks):
            self._client.warn_once(
                "no step is left to take in this loop, since the job has resumed step %d from %s. "
                "To train anew, give autosave another directory, or empty it on all machines",
                *(source.position[0], source.path),
            )

    def abandon_loop(self, step: int) -> None:
        """Give SIGTERM back to a script that has left its loop early, and name unsaved steps."""
        leader = self._client.features.find(Leader)
        if leader is not None and not is_job_lost(self._client):
            leader.leave_loop()
        self.note_ending(is_complete=False)
        if self._checkpoints is None:
            return
        if self.tracker is not None and not is_job_lost(self._client):
            self._has_left_loop = True
            self.tracker.end_stage()  # by a break, unless ``close`` finds an exception
        if self._reporter.status.phase == SavePhase.TRAINING and not is_job_lost(self._client):
            self._reporter.update(SavePhase.ENDING)
        if is_job_lost(self._client) and self._checkpoints.siblings is not None:
            self.rescue()
        elif step != self._saved[0] and self._session.rank == min(self._session.ranks):
            text = "the loop was left early at step %d: autosave has saved nothing since step %d"
            _LOG.warning(text, step, self._saved[0])
        if self._drain is not None:
            self._drain.stop_saving()

    def _agree(self, position: Position, *, is_new: bool) -> bool:
        """Give new ranks the job's schedule, check the directory, and return if all are new."""
        session, tag = self._session, f"autosave at fence {self._fence}"
        own = is_new, self._every, position if is_new else self._saved, uuid.uuid4().hex
        seen = session.gather(tag, (*own, socket.gethostname()))
        self._hosts = {rank: each[-1] for rank, each in seen.items()}
        root = min(seen, key=lambda rank: (seen[rank][0], rank))
        _, self._every, (step, epoch), name, _ = seen[root]
        self.note_saved((step, epoch))
        probe = self._directory / f".probe-{name}"

        def create_probe() -> bool:
            try:
                if session.rank == root:
                    self._directory.mkdir(parents=True, exist_ok=True)
                    probe.touch()
            except OSError as error:
                if self._client.features.find(Node) is None:
                    raise
                _LOG.warning("this node cannot write in %s: %s", self._directory, error)
                return False
            return True

        has_probe = run_on_all(session, tag, create_probe).get(root)
        found = session.gather(tag, _can_see(probe))
        with contextlib.suppress(OSError):
            probe.unlink()
        if has_probe and (blind := [rank for rank in sorted(found) if not found[rank]]):
            text = f"rank {format_ranges(blind)} does not share {self._directory} with rank {root}"
            hint = "give autosave a directory on a file system that all machines share"
            if self._client.features.find(Node) is None and session.rank in blind:
                raise UsageError(text, hint=hint)  # without nodes, every rank writes a file
            if session.rank in (root, blind[0]):
                _LOG.info("%s: if the node that saves is lost, another one saves at once", text)
        return all(each[0] for each in seen.values())

    def _save(self, position: Position) -> None:
        for attempts_left in reversed(range(len(self._session.roster.ranks))):
            if self._checkpoints is None:
                return
            try:
                self.is_saving = True
                with save_report.enclose_save():
                    self._checkpoints.save()
                    save_report.record_step(int(position[0]), int(position[0]))
                break
            except PeerLost:  # all remaining ranks get this error
                self._session.check()
                if not (attempts_left and self._session.elastic):
                    raise
            finally:
                self.is_saving = False
        self.note_saved((int(position[0]), int(position[1])))
        self._is_save_lost = False
        if self._session.rank == min(self._session.ranks):
            _LOG.info("saved step %d in %s", position[0], self._directory)


def _find_newest(checkpoints: Checkpoints) -> Position:
    """Return the position of the newest checkpoint on this disk, or one before all others."""
    try:
        return checkpoints.find_newest() or (-1, 0)
    except OSError:
        return -1, 0


def _can_see(path: Path) -> bool:
    try:
        return path in path.parent.iterdir()  # opening a directory refreshes the cache of NFS
    except OSError:
        return False
