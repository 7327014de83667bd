"""What people and programs are shown of a coordinator that runs one job at a time."""

from __future__ import annotations

from typing import Any

from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.status import DETAILED, headline


class JobView:
    """Status reporting for a single-job coordinator, with the interface of ServiceView."""

    def __init__(self, core: CoordinatorCore) -> None:
        self._core = core

    @property
    def cores(self) -> list[CoordinatorCore]:
        """The state machines of the active jobs."""
        return [self._core]

    def status(self, detailed: int = DETAILED) -> dict[str, Any]:
        """Return the data for ``gradsum status``."""
        return self._core.status(detailed)

    def pictures(self, detailed: int) -> list[dict[str, Any]]:
        """Return the status of each job, for metrics."""
        return [self._core.status(detailed)]

    def headline(self) -> str:
        """Return a one-line summary of the job and of any members it is waiting for."""
        return headline(self._core.phase.value, self._core.members)
