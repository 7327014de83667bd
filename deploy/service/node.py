"""The launcher's side of ``init_node_group``: a directory for each start of its workers.

Its file system may be full, and it may be removed at any time. Neither fails the job.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final

from gradsum.deploy.service.child_processes import Child
from gradsum.proto.shm import memfd
from gradsum.settings import exit_record
from gradsum.settings.leader_notes import LeaderNotes
from gradsum.settings.node_files import (
    CREATED,
    ELASTIC,
    EVICTED,
    INTACT,
    NOTES_VARIABLE,
    STOPPED_JOB,
    TERMINATING,
    UNVERIFIED,
    WRONG_RESULT,
)
from gradsum.settings.save_notes import SaveNotes
from gradsum.system.private_directory import has_room, restore
from gradsum.system.progress_file import count_all_steps, write_earlier_steps
from gradsum.system.run_notes import RunNotes

EVICTION_GRACE: Final = 3.0
"""Seconds for the workers of an evicted node to exit on their own, with their own errors."""

REPORT_GRACE: Final = 0.1
"""Seconds for the other workers to tell the coordinator that their node has failed."""


def has_all_markers(folder: Path) -> bool:
    """Return whether a marker that is missing from a node's directory was never left there."""
    return (folder / CREATED).exists() and has_room(folder)


class NodeDirectory:
    """The directory in which the workers meet, and leave notes for their launcher."""

    def __init__(self, parent: Path) -> None:
        self._parent = parent
        self._starts = 0
        self._notes: Path | None = None
        self._pipe: int | None = None
        self._was_elastic = False
        self._evicted_at: float | None = None

    @cached_property
    def run_notes(self) -> RunNotes:
        """The notes that outlast each start of the workers."""
        return RunNotes.create(self._list_copies("run-notes"))

    @cached_property
    def save_notes(self) -> SaveNotes:
        """The notes on the drains and saves of all workers so far."""
        return SaveNotes.create(self._list_copies("save-notes"))

    def _list_copies(self, name: str) -> list[str]:
        paths = [str(self._parent / name)]
        with suppress(OSError):
            paths.append(memfd.create_path())
        return paths

    def open_leader_notes(self, worker: Child | None = None) -> LeaderNotes:
        """Return the notes on the leader that ``worker`` has left, or only those of the run."""
        return LeaderNotes(worker.env if worker else {}, self.run_notes)

    def open_notes(self) -> dict[str, str]:
        """Return the variables by which the workers' notes arrive without the directory."""
        variables = self.run_notes.variables | self.save_notes.variables
        try:
            self._notes = self._notes or Path(memfd.create_path())
        except OSError:
            return variables
        return variables | {NOTES_VARIABLE: str(self._notes)}

    def renew(self) -> str:
        """Create and return the directory for the next start of all workers."""
        self._was_elastic = self.is_elastic
        steps = count_all_steps(self.path)
        self._starts += 1
        self._evicted_at = None
        with suppress(OSError):  # it is full, or has no named pipes
            self._restore()
            (self.path / CREATED).touch()
            os.mkfifo(self.path / INTACT, 0o600)
            self._pipe = os.open(self.path / INTACT, os.O_RDWR)
        write_earlier_steps(self.path, steps)
        return str(self.path)

    def announce_termination(self, grace: float) -> None:
        """Tell the workers that the launcher's SIGTERM follows, which is no second request."""
        with suppress(OSError):
            self._restore()
            file = self.path / TERMINATING
            if not has_room(self.path):
                file.symlink_to(memfd.create_path())  # a link takes no space
            file.write_text(str(grace))

    def _has_marker(self, name: str) -> bool:
        noted = self._notes.read_bytes().split(b"\0") if self._notes else []
        return bytes(self.path / name) in noted or os.path.exists(self.path / name)

    def _restore(self) -> None:
        restore(self.path)
        if self._parent.lstat().st_uid != os.getuid():
            raise PermissionError(f"another user has taken the name {self._parent}")

    def announce_failure(self) -> None:
        """Let the workers report the failure, which spares the job the wait for a reconnect."""
        if self._pipe is not None:
            os.close(self._pipe)
            self._pipe = None
            time.sleep(REPORT_GRACE)

    @property
    def path(self) -> Path:
        """The directory of the workers that are running."""
        return self._parent / f"node-{self._starts}"

    @property
    def is_elastic(self) -> bool:
        """Whether the workers form a node of an elastic job, and so fail and restart together."""
        return self._was_elastic or self.has_joined

    @property
    def has_joined(self) -> bool:
        """Whether the workers that are running have joined an elastic job as a node."""
        return self._has_marker(ELASTIC)

    @property
    def has_wrong_result(self) -> bool:
        """Whether ``strict`` or ``verify`` has ended the job, so that it must not start again."""
        return self._has_marker(WRONG_RESULT)

    @property
    def is_stopped(self) -> bool:
        """Whether ``gradsum stop`` has ended the job."""
        return self._has_marker(STOPPED_JOB)

    @property
    def is_unverified(self) -> bool:
        """Whether ``verify`` has done so because it could not finish."""
        return self._has_marker(UNVERIFIED)

    def is_saving(self, workers: Sequence[Child]) -> bool:
        """Return whether one of these workers is writing a checkpoint."""
        keys = {worker.env[exit_record.VARIABLE] for worker in workers}
        return any(note.is_saving and note.worker in keys for note in self.save_notes.read())

    def is_stuck(self) -> bool:
        """Return whether the job has evicted the node, and its workers have had time to exit."""
        if self._evicted_at is None and self._has_marker(EVICTED):
            self._evicted_at = time.monotonic()
        return self._evicted_at is not None and time.monotonic() > self._evicted_at + EVICTION_GRACE
