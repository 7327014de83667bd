"""Limits on how often the launcher restarts a table server.

These restarts do not count toward ``--max-restarts``: a table with two replicas is unprotected
until the replacement runs.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from gradsum.deploy.service.child_processes import Child
from gradsum.settings.save_notes import UNSAVED

MAX_AFTER_SIGNALS: Final = 100  # restarts of each table server that was killed or terminated
MAX_AFTER_ERRORS: Final = 3  # and that has failed by itself, which its replacement may repeat


class TableRestarts:
    """Counts the restarts of each table server."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, bool]] = Counter()

    def allow(self, child: Child) -> bool:
        """Count the exit of a table server, and return whether to start it again."""
        code = child.process.returncode or 0
        failed = code > 0 and code != UNSAVED  # after SIGTERM it exits with 0 or UNSAVED
        self._counts[child.label, failed] += 1
        limit = MAX_AFTER_ERRORS if failed else MAX_AFTER_SIGNALS
        return self._counts[child.label, failed] <= limit
