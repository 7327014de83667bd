"""What people and programs are shown of a service of several jobs."""

from __future__ import annotations

from typing import Any

from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.jobs.service_core import ServiceCore
from gradsum.scheduler.coordinator.jobs.slot import Slot
from gradsum.scheduler.coordinator.status import DETAILED, headline


class ServiceView:
    """Status reporting for a multi-job coordinator."""

    def __init__(self, service: ServiceCore) -> None:
        self._service = service

    @property
    def _only(self) -> Slot | None:
        jobs = self._service.active
        return jobs[0] if len(jobs) == 1 else None

    @property
    def cores(self) -> list[CoordinatorCore]:
        """The state machines of the active jobs."""
        return [slot.core for slot in self._service.active]

    def status(self, detailed: int = DETAILED) -> dict[str, Any]:
        """Return the service-wide data that ``gradsum status`` shows when no job is named."""
        return self._service.status()

    def pictures(self, detailed: int) -> list[dict[str, Any]]:
        """Return the status of each job, for metrics."""
        whole = self._service.status()
        found = [slot.core.status(detailed) for slot in self._service.active] or [whole]
        for picture in found[1:]:
            del picture["evicted"]  # this counter is shared by all jobs
        found[0] |= {"turned_away": whole["turned_away"]}
        return found

    def headline(self) -> str:
        """Return a one-line summary: the state of the only job, or the number of jobs."""
        if self._only is not None:
            return headline(self._only.core.phase.value, self._only.core.members)
        return f"{len(self._service.active) or 'no'} jobs"
