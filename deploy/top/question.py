"""Question: asks a coordinator about the job that ``gradsum top`` shows.

If the user names none, it is the only one. When others start beside it, the same job stays in view.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gradsum.deploy.commands.status import ask
from gradsum.errors import UsageError
from gradsum.proto.transport.keys import keys_of
from gradsum.settings.table import Settings


class Question:
    """Call it for the status. job: its name, or "" for the only one."""

    def __init__(self, settings: Settings, timeout: float, job: str = "") -> None:
        self.address = settings.coordinator or ""
        self._keys = keys_of(settings, "admin")
        self._timeout = timeout
        self._job = job
        self._shown = job

    def __call__(self) -> Mapping[str, Any]:
        """Raises Unreachable without an answer, and UsageError if there is no such job, or if the
        user has to choose one."""
        status = self._ask(self._job)
        names = [str(each["job"]) for each in status.get("jobs") or ()]
        if self._job or len(names) < 2:
            self._shown = self._job or status["job"] or ""
            return status
        if self._shown in names:
            return self._ask(self._shown)
        raise UsageError(
            f"{len(names)} jobs are running: {', '.join(names)}", hint="choose one with --job NAME"
        )

    def _ask(self, job: str) -> Mapping[str, Any]:
        return ask(self.address, self._timeout, self._keys, job)
