"""The notes by which a launcher knows which workers it must not kill, and what they have saved.

A worker writes its note in advance. When SIGTERM arrives, it may be in a long call of a library,
during which Python runs no signal handler, and a worker that is killed writes nothing.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from gradsum.system import run_notes
from gradsum.system.run_notes import RunNotes

VARIABLE: Final = "_GRADSUM_SAVE_NOTES"

UNSAVED: Final = 6
"""The exit code of a launcher whose job was ended before it could save its last steps."""

_ORDERLY_CODES: Final = (None, 0, 128 + signal.SIGHUP, 128 + signal.SIGINT, 128 + signal.SIGTERM)


class SaveNote(NamedTuple):
    """What ending one process would cost.

    Attributes:
        pid: In the process's own PID namespace.
        worker: The variable of the exit record, which names the launcher's child, or "".
        drains: Whether SIGTERM makes it leave an elastic job at a step boundary.
        rescues: Whether it saves by itself once it notices that its job has failed.
        is_saving: Whether it is writing a checkpoint.
        has_unsaved_steps: Whether it has ``autosave``, and has begun a step since the last save.
        directory: That of ``autosave``, or "".
        step: The step of the job's last save there, or 0.
        failure: Why the last save has failed, or "".
        has_left: Whether it has left its job on request, before the end of the script.
        has_exited_unsaved: Whether its script has ended with unsaved steps, but without an uncaught
            error. Only the launcher sees the exit code, which tells whether that was intended.
    """

    pid: int
    worker: str = ""
    drains: bool = False
    rescues: bool = False
    is_saving: bool = False
    has_unsaved_steps: bool = False
    directory: str = ""
    step: int = 0
    failure: str = ""
    has_left: bool = False
    has_exited_unsaved: bool = False

    @property
    def is_protected(self) -> bool:
        """Whether the process, if it is still running, needs time to drain or to save."""
        return self.drains or self.is_saving or (self.rescues and self.has_unsaved_steps)


class SaveNotes:
    """The latest note of each process that a launcher's workers have run."""

    def __init__(self, notes: RunNotes) -> None:
        self._notes = notes

    @classmethod
    def create(cls, paths: Sequence[str]) -> SaveNotes:
        """Create empty notes with a copy at each path."""
        return cls(RunNotes.create(paths))

    @classmethod
    def find(cls, env: Mapping[str, str]) -> SaveNotes:
        """Return the notes of the launcher that has set this environment."""
        return cls(RunNotes.find({run_notes.VARIABLE: env.get(VARIABLE, "")}))

    @property
    def variables(self) -> dict[str, str]:
        """The environment by which workers find the notes."""
        return {VARIABLE: self._notes.variables[run_notes.VARIABLE]}

    def write(self, note: SaveNote) -> None:
        """Replace the note of a process."""
        self._notes.write_value(f"{note.pid} {note.worker}", note)

    def read(self) -> list[SaveNote]:
        """Return the notes, also those of processes that have exited, the oldest process first."""
        return [SaveNote(*fields) for fields in self._notes.read_values().values()]


def is_crash(code: int | None) -> bool:
    """Return whether an exit code is neither a success nor the answer to a termination signal."""
    return code not in _ORDERLY_CODES


def describe_loss(notes: Iterable[SaveNote], *, has_crashed: bool = False) -> str:
    """Return which step is on disk if these processes have ended with unsaved work, else "".

    Unless one ``has_crashed``, a script that has exited is trusted to have saved what it needs.
    """
    notes = list(notes)
    unsaved = [note for note in notes if note.has_unsaved_steps or note.is_saving or note.failure]
    if has_crashed:
        unsaved += [note for note in notes if note.has_exited_unsaved]
    if not unsaved:
        return ""
    text = "the job here was ended before it could save its last steps"
    if failure := next((note.failure for note in unsaved if note.failure), ""):
        text += f" ({failure})"
    newest = max(notes, key=lambda note: (note.step, note.directory))
    if not newest.directory:
        return f"{text}; the checkpoints from before are unchanged"
    if not newest.step:
        return f"{text}; no step is saved in {newest.directory}"
    return f"{text}; its last checkpoint is step {newest.step} in {newest.directory}"
