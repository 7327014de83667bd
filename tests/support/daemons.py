"""A coordinator and servers as real processes, on ports that they choose themselves."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from gradsum import config
from gradsum.settings.table import Settings
from tests.support import ROOT, forks
from tests.support.polling import until
from tests.support.processes import Process, Processes

START = 90.0
"""Seconds for a process to come up on a busy machine."""

QUICK = {
    "GRADSUM_HEARTBEAT": "0.2",
    "GRADSUM_SUSPECT": "1",
    "GRADSUM_LEASE": "3",
    "GRADSUM_STALL_WARNING": "1",
}
"""Settings that make losses show within seconds; workers learn lease and heartbeat at Hello."""


class Daemons(Processes):
    """A service's daemons and its workers, which log to files. ``close`` stops all of them."""

    logs_to_files = True

    def __init__(self, folder: Path, **env: str) -> None:
        super().__init__(folder, **env)
        self.address = ""
        self.coordinator: Process | None = None
        self.servers: list[Process] = []
        self.expected_errors: list[str] = []  # parts of log lines that are no complaint

    def start(
        self, workers: int, servers: int, expected_servers: int | None = None, *options: str
    ) -> Daemons:
        """Start a coordinator with ``options``, and its servers, and wait until all listen."""
        sizes = ("--workers", str(workers), "--servers", str(expected_servers or servers))
        self.start_coordinator(*sizes, *options)
        for _ in range(servers):
            self.add_server()
        return self

    def start_coordinator(self, *options: str, bind: str = "127.0.0.1:0", **env: str) -> None:
        """Start a coordinator, and wait until it listens."""
        file = self.folder / "coordinator.address"
        file.unlink(missing_ok=True)
        words = ("coordinator", "--bind", bind, "--port-file", str(file), *options)
        self.coordinator = process = self.gradsum(*words, **env)
        until(file.exists, START, lambda: f"the coordinator listens: {process.tail}")
        self.address = file.read_text().strip()

    def add_server(self, *options: str) -> Process:
        """One more server, once it has a place. It is one process, which tests can signal."""
        server = self.gradsum("server", "--shards=1", "--coordinator", self.address, *options)
        server.wait_for_log(" ready on ", START)
        self.servers.append(server)
        return server

    def worker(self, rank: int, size: int, *acts: str, **env: str) -> Process:
        """A plain_worker process."""
        script = str(ROOT / "tests/e2e/plain_worker.py")
        place = {"GRADSUM_COORDINATOR": self.address, "RANK": str(rank), "WORLD_SIZE": str(size)}
        return self.spawn([sys.executable, script, *acts], **forks.WITHOUT_TORCH, **place, **env)

    def settings(self, rank: int | None, size: int | None, **more: object) -> Settings:
        """What a worker inside the test itself is started with."""
        flags = {"coordinator": self.address, "rank": rank, "world_size": size, **more}
        return config.load(flags, {})

    @property
    def all(self) -> list[Process]:
        """The daemons, coordinator first."""
        return [*([self.coordinator] if self.coordinator else []), *self.servers]

    @property
    def alive(self) -> bool:
        """Every daemon runs."""
        return all(process.running for process in self.all)

    def complaints(self) -> list[str]:
        """Describe the daemons that have exited, or logged an error."""
        complaints = []
        for process in self.all:
            text = process.tail
            errors = [line for line in text.splitlines() if "ERROR" in line or "Traceback" in line]
            if not process.running:
                complaints.append(f"{process.name} ended with {process.returncode}: {text}")
            elif any(all(known not in line for known in self.expected_errors) for line in errors):
                complaints.append(f"{process.name} logged an error: {text}")
        return complaints

    def close(self, limit: float = 5.0) -> list[str]:
        """Stop everything, the newest first, and describe the exit codes that are not 0."""
        codes = [(process.name, process.stop(limit)) for process in reversed(self._started)]
        return [f"{name} ended with {code}" for name, code in codes if code]

    def kill(self) -> None:
        """Kill everything, whatever its state."""
        for process in self._started:
            process.kill_group()


@contextmanager
def running(
    folder: Path,
    workers: int,
    servers: int,
    expected_servers: int | None = None,
    env: Mapping[str, str] | None = None,
) -> Iterator[Daemons]:
    """Daemons that are ended at the end."""
    daemons = Daemons(folder, **(env or {}))
    try:
        yield daemons.start(workers, servers, expected_servers)
    finally:
        daemons.close()
