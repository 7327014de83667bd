"""The launcher's side of ``init_node_group``: a directory for each start of its workers."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from gradsum.settings.node_files import ELASTIC, EVICTED, INTACT, TERMINATING

EVICTION_GRACE: Final = 3.0
"""Seconds for the workers of an evicted node to exit on their own, with their own errors."""

REPORT_GRACE: Final = 0.1
"""Seconds for the other workers to tell the coordinator that their node has failed."""


class NodeDirectory:
    """The directory in which the workers meet, and leave notes for their launcher."""

    def __init__(self, parent: Path) -> None:
        self._parent = parent
        self._starts = 0
        self._pipe: int | None = None
        self._was_elastic = False
        self._evicted_at: float | None = None

    def renew(self) -> str:
        """Create and return the directory for the next start of all workers."""
        self._was_elastic = self.is_elastic
        self._starts += 1
        self._evicted_at = None
        self.path.mkdir(mode=0o700)
        with suppress(OSError):  # some file systems have no named pipes
            os.mkfifo(self.path / INTACT, 0o600)
            self._pipe = os.open(self.path / INTACT, os.O_RDWR)
        return str(self.path)

    def announce_termination(self, grace: float) -> None:
        """Tell the workers that the launcher's SIGTERM follows, which is no second request."""
        with suppress(OSError):  # no worker has started
            (self.path / TERMINATING).write_text(str(grace))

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
        return self._was_elastic or (self.path / ELASTIC).exists()

    def is_stuck(self) -> bool:
        """Return whether the job has evicted the node, and its workers have had time to exit."""
        if self._evicted_at is None and (self.path / EVICTED).exists():
            self._evicted_at = time.monotonic()
        return self._evicted_at is not None and time.monotonic() > self._evicted_at + EVICTION_GRACE
