"""Keeps the note by which this worker's launcher knows whether it drains, saves or has saved."""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from gradsum.long_text import shorten
from gradsum.settings import exit_record
from gradsum.settings.save_notes import SaveNote, SaveNotes


class SaveReport:
    """Writes this process's ``SaveNote`` whenever it changes. A fork begins with an empty one."""

    def __init__(self) -> None:
        self._own = SaveNote(os.getpid())
        self._has_held_signal = False
        atexit.register(self._finish)

    @property
    def _note(self) -> SaveNote:
        if self._own.pid != os.getpid():
            self._own = SaveNote(os.getpid())
            self._has_held_signal = False
        return self._own

    def _write(self, note: SaveNote) -> None:
        if note != self._note:
            self._own = note
            worker = os.environ.get(exit_record.VARIABLE, "")
            SaveNotes.find(os.environ).write(note._replace(worker=worker))

    @property
    def has_unsaved_steps(self) -> bool:
        """Whether this worker has ``autosave``, and has begun a step since the last save."""
        return self._note.has_unsaved_steps

    def record_draining(self, *, drains: bool = True) -> None:
        """Note whether SIGTERM makes this worker drain, after which its script may save."""
        self._write(self._note._replace(drains=drains))

    def record_leaving(self) -> None:
        """Note that this worker leaves its job on request, although it may exit with code 0."""
        self._write(self._note._replace(has_left=True))

    def record_autosave(self, directory: Path, *, rescues: bool) -> None:
        """Note where ``autosave`` saves, and whether it also does when the job fails."""
        self._write(self._note._replace(directory=str(directory.absolute()), rescues=rescues))

    def record_step(self, step: int, saved: int) -> None:
        """Note that the job is at ``step``, and that ``autosave`` has last saved step ``saved``."""
        self._write(self._note._replace(has_unsaved_steps=step != saved, step=saved, failure=""))

    def record_training(self) -> None:
        """Note that a step begins, which no checkpoint has."""
        self._write(self._note._replace(has_unsaved_steps=True))

    def record_safe_state(self) -> None:
        """Note that a checkpoint of the script, or the rest of the job, has this worker's state."""
        self._write(self._note._replace(has_unsaved_steps=False, failure=""))

    def record_failure(self, error: BaseException) -> None:
        """Note why a save has failed."""
        text = shorten(f"{type(error).__name__}: {error}").splitlines()[0]
        self._write(self._note._replace(failure=text))

    def record_interruption(self, error: BaseException) -> None:
        """Note that an error has prevented the save for which a signal was waiting."""
        if self._note.has_unsaved_steps:
            self.record_failure(error)

    def hold_signal(self) -> bool:
        """Return whether a save is running. If so, SIGTERM is raised again when that is over."""
        if self._note.is_saving:
            self._has_held_signal = True
        return self._note.is_saving

    @contextmanager
    def enclose_save(self) -> Iterator[None]:
        """Keep both the launcher and an unhandled SIGTERM from ending this process in the block."""
        if self._note.is_saving:
            yield
            return
        is_main = threading.current_thread() is threading.main_thread()
        is_unhandled = is_main and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        self._write(self._note._replace(is_saving=True, failure=""))
        if is_unhandled and not self._note.drains:  # which has then had its first signal
            signal.signal(signal.SIGTERM, self._handle_signal)
        try:
            yield
        except Exception as error:
            self.record_failure(error)
            raise
        finally:
            if is_main and signal.getsignal(signal.SIGTERM) == self._handle_signal:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            self._write(self._note._replace(is_saving=False))
            if self._has_held_signal:
                self._has_held_signal = False
                os.kill(os.getpid(), signal.SIGTERM)

    def _handle_signal(self, number: int, frame: object) -> None:
        if not self.hold_signal():  # a process that was forked during the save
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)

    def _finish(self) -> None:
        """Let the exit code of a script without an uncaught error tell whether work is lost."""
        note = self._note
        if getattr(sys, "last_value", None) is None and note.has_unsaved_steps and not note.failure:
            self._write(note._replace(has_unsaved_steps=False, has_exited_unsaved=True))


save_report: Final = SaveReport()
