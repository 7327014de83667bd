"""Write-ahead journaling: a step's state changes are on disk before its messages are sent.

- New tensor names are written before the core registers them, since a key never changes (I1).
- All other durable changes are written between the step and its messages.
- If the journal fails, the coordinator and the job continue: the core refuses new names and reports
  the failure in its status.
"""

from __future__ import annotations

from gradsum.errors import ConfigError
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.journal.file import JournalFile
from gradsum.scheduler.coordinator.members.durable_state import DurableState, Service
from gradsum.scheduler.coordinator.members.events import Action, Event, JournalStatus, WriteRecord
from gradsum.scheduler.coordinator.members.job_settings import Config


def require_same_size(durable: DurableState, config: Config) -> None:
    """Raise ConfigError if the journal's job has a different number of workers or servers."""
    service = durable.service
    if service is None or (service.workers, service.servers) == (config.workers, config.servers):
        return
    if durable.plan is not None:
        was = f"--workers {service.workers} --servers {service.servers}"
        raise ConfigError(
            f"the journal holds job {durable.plan.job!r} of a coordinator with {was}",
            hint=f"start it with {was}; or, to abandon that job, with another --journal",
        )
    durable.seats.clear()  # members waiting for a job of another size must register again


def read_coordinator_id(file: JournalFile | None) -> str:
    """Return the coordinator ID stored in a journal, or "" if there is none."""
    service = None if file is None else file.durable.service
    return service.coordinator if service is not None else ""


class JournaledCore:
    """Restores a coordinator core from its journal and persists all later changes.

    ``holder`` describes this process to others that try to lock the same journal.
    """

    def __init__(self, core: CoordinatorCore, file: JournalFile, holder: str, now: float) -> None:
        self._core = core
        self._file = file
        self._reported_failure = ""
        sizes = core.config.workers, core.config.servers
        file.durable.apply(Service(core.name, *sizes, holder))
        file.compact_if_due(now)
        core.resume(file.durable, now)

    def step(self, event: Event, now: float) -> list[Action]:
        """Process an event, write its journal records to disk, and return the other actions."""
        self._file.compact_if_due(now)
        named = self._core.preview_registration(event)
        if named is not None:
            self._file.write_registration(named)
        actions: list[Action] = []
        if self._reported_failure != self._file.failure:
            self._reported_failure = self._file.failure
            actions += self._core.step(JournalStatus(self._reported_failure), now)
        actions += self._core.step(event, now)
        for action in actions:
            if isinstance(action, WriteRecord):
                self._file.append(action.record)
        self._file.flush()
        return [action for action in actions if not isinstance(action, WriteRecord)]
