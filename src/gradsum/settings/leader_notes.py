"""The notes by which a launcher knows whether one of its workers has to save the final model.

They are written in advance, since a worker that is killed writes nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

from gradsum.settings import exit_record
from gradsum.system.run_notes import RunNotes

_REMOTE_RANK: Final = -1
"""In place of the rank of a leader that is known to be on another machine."""

_LEADER: Final = "leader"
_CHECKPOINT: Final = "last checkpoint"
_JOB: Final = "job"
_RESUMABLE: Final = "resumable"
_LEFTOVER: Final = "leftover "
_ELASTIC: Final = "elastic"

WAIT_VARIABLE: Final = "_GRADSUM_WAIT_FOR_LEADER"
"""Set for the workers of ``gradsum launch``: to IF_ELASTIC, or to "1" if it is sure to wait."""

IF_ELASTIC: Final = "if elastic"


class Stage(StrEnum):
    """How far a worker is. Only those of ``gradsum launch`` note it."""

    OUTSIDE = "outside"  # it has called ``init``, and is not in a running job
    INSIDE = "inside"
    LEFT_LOOP = "left loop"  # before its end, as with ``break``
    TRAINED = "trained"  # it has completed a loop


class Entry(NamedTuple):
    """A job that workers have been in, and the range of its members' incarnations."""

    job: str
    coordinator: str
    lowest: int
    highest: int


class LeaderNotes:
    """The notes of a machine, for the one start of one worker that has the environment ``env``."""

    def __init__(self, env: Mapping[str, str], notes: RunNotes | None = None) -> None:
        self._notes = notes or RunNotes.find(env)
        self._worker = env.get(exit_record.VARIABLE, "")
        self._waits = env.get(WAIT_VARIABLE)

    @property
    def is_awaited(self) -> bool:
        """Whether the worker's launcher waits for the leader."""
        if self._waits == IF_ELASTIC:
            return self.is_elastic
        return self._waits is not None

    @property
    def is_elastic(self) -> bool:
        """Whether a coordinator has told a worker of this machine that its job is elastic."""
        return _ELASTIC in self._notes.read_values()

    def write_elastic(self) -> None:
        """Note that the job is elastic, which the launcher's options may not say."""
        if self._waits is not None and not self.is_elastic:
            self._notes.write_value(_ELASTIC, True)

    def write_stage(self, stage: Stage) -> None:
        """Note how far this worker is, if its launcher asks for that."""
        if self._waits is not None and stage != self.stage:
            self._notes.write_value(f"stage {self._worker}", stage.value)

    def write_entry(self, entry: Entry) -> None:
        """Note that this worker is in a running job, and include the members of earlier plans."""
        before = self.entry
        if before is not None and before.coordinator == entry.coordinator:
            lowest = min(before.lowest, entry.lowest)
            entry = entry._replace(lowest=lowest, highest=max(before.highest, entry.highest))
        if entry != before:
            self._notes.write_value(_JOB, entry)
        self.write_stage(Stage.INSIDE)

    def write_resumable(self, is_resumable: bool) -> None:
        """Note whether this machine has a checkpoint from which the script's ending can repeat."""
        self._notes.write_value(_RESUMABLE, is_resumable)

    def write_leftover(self, directory: Path) -> None:
        """Note a checkpoint that only a repeated ending needs."""
        self._notes.write_value(f"{_LEFTOVER}{self._worker}\0{directory.absolute()}", True)

    def list_leftovers(self, *, only_own: bool = False) -> list[Path]:
        """Return those checkpoints: of all workers so far, or only of this start of this one."""
        prefix = f"{_LEFTOVER}{self._worker}\0" if only_own else _LEFTOVER
        keys = [key for key in self._notes.read_values() if key.startswith(prefix)]
        return list(dict.fromkeys(Path(key.partition("\0")[2]) for key in keys))

    @property
    def stage(self) -> str | None:
        """The last ``Stage`` of this worker, or None before it has called ``init``."""
        return self._notes.read_values().get(f"stage {self._worker}")

    @property
    def entry(self) -> Entry | None:
        """The last job that a worker of this machine has been in, if any."""
        values = self._notes.read_values().get(_JOB)
        return None if values is None else Entry(*values)

    @property
    def is_resumable(self) -> bool:
        """Whether this machine had a checkpoint when its workers last left a loop."""
        return bool(self._notes.read_values().get(_RESUMABLE))

    def write_leader(self, rank: int, *, is_own: bool) -> None:
        """Note the rank that leads from now on, and whether it is that of this worker."""
        if is_own:
            self._notes.write_value(f"{_LEADER} {rank}", self._worker)
        self._notes.write_value(_LEADER, rank)

    def write_late_arrival(self, *, has_successor: bool) -> None:
        """Note that the job has finished before this worker could join it."""
        self._notes.write_value(f"late {self._worker}", True)
        if has_successor:
            self.write_leader(_REMOTE_RANK, is_own=False)

    def write_checkpoint(self, place: str) -> None:
        """Note where the last checkpoint is."""
        self._notes.write_value(_CHECKPOINT, place)

    @property
    def checkpoint(self) -> str:
        """Where the last checkpoint is, or ""."""
        return str(self._notes.read_values().get(_CHECKPOINT, ""))

    @property
    def has_leader(self) -> bool:
        """Whether the job is known to have a leader, on any machine."""
        return _LEADER in self._notes.read_values()

    @property
    def leads(self) -> bool:
        """Whether this worker is the last leader that its machine knows of."""
        values = self._notes.read_values()
        return values.get(f"{_LEADER} {values.get(_LEADER)}") == self._worker

    @property
    def is_late(self) -> bool:
        """Whether the job has finished before this worker could join it."""
        return f"late {self._worker}" in self._notes.read_values()
