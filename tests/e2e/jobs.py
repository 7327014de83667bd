"""A service for several jobs, and workers for it."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from gradsum.deploy.service.queries import ask
from tests.support.daemons import START, Daemons
from tests.support.processes import Process

SCRIPT = str(Path(__file__).with_name("steady_worker.py"))


class MultiJobService(Daemons):
    """A coordinator for several jobs, and agents that start their servers."""

    def open(self, jobs: int, servers: int, *options: str) -> MultiJobService:
        """Start all of them."""
        self.start_coordinator("--jobs", str(jobs), "--servers", str(servers), *options)
        self.servers = [self.agent(jobs) for _ in range(servers)]
        return self

    def agent(self, jobs: int) -> Process:
        words = ("server", "--coordinator", self.address)
        return self.gradsum(*words, *(("--jobs", str(jobs)) if jobs else ("--shards=1",)))

    def steady(self, job: str, seed: int, file: Path, steps: int = 0) -> list[Process]:
        """Two workers that train."""
        return [
            self.spawn(
                [sys.executable, SCRIPT, str(seed), str(file), str(steps)],
                GRADSUM_COORDINATOR=self.address,
                GRADSUM_JOB=job,
                RANK=str(rank),
                WORLD_SIZE="2",
            )
            for rank in (0, 1)
        ]

    def plain(self, job: str, *acts: str) -> list[Process]:
        """Two workers without torch."""
        return [self.worker(rank, 2, *acts, GRADSUM_JOB=job) for rank in (0, 1)]

    def status(self, job: str = "") -> dict[str, Any]:
        return ask(self.address, 20.0, None, job)

    @property
    def jobs(self) -> set[str]:
        return {job["job"] for job in self.status()["jobs"]}


def results(workers: list[Process]) -> list[dict[str, Any]]:
    """What steady workers have printed at their end."""
    assert [worker.wait(START) for worker in workers] == [0, 0], workers[0].err
    return [json.loads(worker.out.splitlines()[-1]) for worker in workers]
