"""Finds out whether a coordinator's journal can be written, also while nothing is written to it."""

from __future__ import annotations

import math
import os
import tempfile
from typing import Final

from gradsum.scheduler.coordinator.journal.file import RETRY, JournalFile
from gradsum.system.paths import is_memfd

TRIAL_BYTES: Final = 4096


class JournalHealth:
    """Watches the file of ``--journal`` and its directory, which also holds those of ``--jobs``."""

    def __init__(self, file: JournalFile) -> None:
        self._file = file
        self._next_trial = -math.inf
        self._trial_error = ""

    def repair(self, now: float) -> None:
        """Write the file again if it has failed. An idle coordinator has no event that would."""
        if self._file.failure:
            self._file.compact_if_due(now)

    def find_error(self, now: float) -> str:
        """Return why the file cannot be written or no other one can be created, or ""."""
        self.repair(now)
        if now >= self._next_trial and not is_memfd(self._file.path):
            self._next_trial = now + RETRY
            self._trial_error = self._try_new_file()
        return self._file.failure or self._trial_error

    def _try_new_file(self) -> str:
        try:
            with tempfile.TemporaryFile(dir=self._file.path.parent) as trial:
                trial.write(os.urandom(TRIAL_BYTES))  # zeros might take no space
        except OSError as error:
            return error.strerror or str(error)
        return ""
