"""A service whose coordinator keeps a journal, and can be killed and restarted."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from gradsum.deploy.service.queries import ask
from tests.support.daemons import QUICK, START, Daemons
from tests.support.held_port import held_port
from tests.support.polling import until
from tests.support.processes import Process

SUCCESSOR = """
import pathlib, sys, time
from gradsum.deploy.cli.entry_point import main
from gradsum.scheduler.coordinator import daemon
while not pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.005)
sys.exit(main(sys.argv[2:]))
"""


class Service(Daemons):
    """Daemons whose coordinator keeps a journal, and may listen at one of two addresses."""

    def __init__(self, folder: Path, workers: int) -> None:
        super().__init__(folder, **QUICK)
        self._held = ExitStack()  # no other test gets a port while its coordinator is away
        ports = [self._held.enter_context(held_port()) for _ in range(2)]
        self.places = [f"127.0.0.1:{port}" for port in ports]
        self.address = ",".join(self.places)
        self.workers = workers
        self.prepared = 0

    def close(self, limit: float = 5.0) -> list[str]:
        with self._held:
            return super().close(limit)

    def coordinate(self, place: int = 0, journal: str = "journal", *options: str) -> Process:
        """A coordinator process, once it listens at one of the addresses."""
        return self.begin(self.prepare(place, journal, *options))

    def prepare(self, place: int, journal: str = "journal", *options: str) -> Process:
        """A process that waits to become the coordinator. Starting one holds up all threads of this
        process for a moment, those of its ranks, too."""
        self.prepared += 1
        words = [sys.executable, "-c", SUCCESSOR, str(self.folder / f"go-{self.prepared}")]
        return self.spawn(
            [
                *words,
                "coordinator",
                "--bind",
                self.places[place],
                "--servers",
                "2",
                "--workers",
                str(self.workers),
                "--journal",
                str(self.folder / journal),
                *options,
            ],
        )

    def begin(self, process: Process) -> Process:
        """Let the one that was prepared last begin."""
        (self.folder / f"go-{self.prepared}").touch()
        until(lambda: "ready on" in process.out, START, lambda: f"it listens: {process.err}")
        self.coordinator = process
        return process

    def kill_coordinator(self) -> float:
        """As the system does when memory is short; the moment."""
        assert self.coordinator is not None
        os.kill(self.coordinator.pid, signal.SIGKILL)
        self.coordinator.wait(5.0)
        return time.monotonic()

    def freeze_coordinator(self, seconds: float) -> None:
        """Stop it, and let it go on."""
        assert self.coordinator is not None
        os.kill(self.coordinator.pid, signal.SIGSTOP)
        time.sleep(seconds)  # the length of the absence is the case; nothing is awaited
        os.kill(self.coordinator.pid, signal.SIGCONT)

    def all_are_back(self) -> bool:
        """Whether every member has shown itself to the coordinator that runs now."""
        status = ask(self.address, 5.0)
        everyone = status["members"] + status["servers"]
        return len(everyone) == self.workers + 2 and all(m["connected"] for m in everyone)


@contextmanager
def serving(
    folder: Path, *options: str, workers: int = 2, places: Sequence[str] = ()
) -> Iterator[Service]:
    """places: where the coordinator listens, now and later."""
    service = Service(folder, workers)
    if places:
        service.places, service.address = [*places], ",".join(places)
    try:
        service.coordinate(0, "journal", *options)
        for _ in range(2):
            service.add_server()
        yield service
    finally:
        service.close()
