"""Drives a coordinator that starts from a stored journal."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.journal.file import JournalFile
from gradsum.scheduler.coordinator.journaled_core import (
    JournaledCore,
    read_coordinator_id,
    require_same_size,
)
from gradsum.scheduler.coordinator.members.events import Action, Event
from tests.scheduler.driver import CoreDriver


class Successor(CoreDriver):
    """Today's coordinator on the journal of an earlier one, and the members of its job."""

    def __init__(self, journal: Path, workers: int = 2, **config: Any) -> None:
        super().__init__(workers=workers, servers=1, **config)
        file = JournalFile(journal)
        require_same_size(file.durable, self.config)
        for (role, rank), seat in file.durable.seats.items():
            self.tokens[f"{role[0]}{rank}".encode()] = seat.token
        counter = itertools.count()
        self.core = CoordinatorCore(
            self.config, read_coordinator_id(file), lambda: b"later%011d" % next(counter)
        )
        self._journaled = JournaledCore(self.core, file, "the next one", self.now)

    def take(self, event: Event) -> list[Action]:
        return self._journaled.step(event, self.now)
