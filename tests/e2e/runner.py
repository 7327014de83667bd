"""Runs scenarios in long-lived worker processes, and supervises them.

Importing torch takes seconds, so workers and services are reused while scenarios pass. A scenario
fails as soon as a rank raises, a process dies, or no rank has made progress for the scenario's
limit. The workers and the service are then replaced, so the next scenario is not affected.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil

from tests.e2e.doorbell import Doorbell
from tests.e2e.services import start_service, to_variables
from tests.e2e.stage import DUMP_STACKS, Place, Scenario, publish
from tests.support import clean_environment, forks
from tests.support.daemons import Daemons
from tests.support.polling import until
from tests.support.processes import Process

WORKER = Path(__file__).with_name("scenario_worker.py")
START_LIMIT = 120.0
END_LIMIT = 60.0
MAX_THREADS = 200
"""Of a worker. It never frees a process group, and each idle one wakes up 100 times a second."""


class ScenarioFailed(AssertionError):
    """Carries the reason, and each rank's output and stack."""


class Worker(Process):
    """The process of one rank."""

    def __init__(self, folder: Path, rank: int, script: Path, env: dict[str, str]) -> None:
        self.rank = rank
        self.task = folder / f"task.{rank}"
        self.result = folder / f"result.{rank}"
        self.progress = folder / f"progress.{rank}"
        self.task_bell = Doorbell(folder / f"task.{rank}.bell")
        self.result_bell = Doorbell(folder / f"result.{rank}.bell")
        env = (
            clean_environment()
            | forks.FULL_EXIT
            | env
            | {"RANK": str(rank), "OMP_NUM_THREADS": "1"}
        )
        words = [sys.executable, str(script), str(folder), str(os.getpid())]
        log = folder / f"worker.{rank}"
        super().__init__(f"rank {rank}", words, folder, env, log=log)

    def count_threads(self) -> int:
        """Return the number of its threads, or 0 if it has exited."""
        return psutil.Process(self.pid).num_threads() if self.running else 0

    def read_processor_time(self) -> float:
        """Return the processor seconds of the main thread and of child processes."""
        total = 0.0
        with contextlib.suppress(psutil.NoSuchProcess):
            process = psutil.Process(self.pid)
            times = process.cpu_times()
            total += times.children_user + times.children_system
            total += sum(sum(each[1:]) for each in process.threads() if each.id == process.pid)
            total += sum(sum(each.cpu_times()[:4]) for each in process.children(recursive=True))
        return total


class Progress:
    """Detects a stall: no rank receives sums or computes.

    Computing counts in steps of a tenth of the limit, which a polling loop does not reach in time,
    and for five limits at most, so that a busy loop fails too.
    """

    def __init__(self, workers: list[Worker], limit: float) -> None:
        self._workers = workers
        self._limit = limit
        self._start: dict[int, float] = {}
        self._marks: list[tuple[bytes, int]] = []
        self._sampled = self._changed = time.monotonic()

    def has_stalled(self) -> bool:
        """Sample the ranks, at most 20 times per limit, and return whether the limit has passed."""
        if (now := time.monotonic()) - self._sampled >= max(0.5, self._limit / 20):
            self._sampled = now
            if (marks := list(map(self._read_mark, self._workers))) != self._marks:
                self._marks, self._changed = marks, now
        return self._sampled - self._changed > self._limit

    def _read_mark(self, worker: Worker) -> tuple[bytes, int]:
        used = worker.read_processor_time()
        used -= self._start.setdefault(worker.rank, used)
        return worker.progress.read_bytes(), min(int(10 * used / self._limit), 50)


class ScenarioRunner:
    """Workers and services, each started when a scenario first needs it.

    Workers run ``script``, with ``variables`` and ``settings`` in their environment. Once they have
    gathered too many threads, they are replaced.
    """

    def __init__(
        self,
        folder: Path,
        *,
        script: Path = WORKER,
        variables=None,
        **settings: str,
    ) -> None:
        self._script, self._env = script, to_variables(settings) | (variables or {})
        self._complaints: list[str] = []
        self._root = folder
        self._folder = self._make_folder("workers")
        self._workers: list[Worker] = []
        self._services: dict[tuple[str, int], tuple[Daemons, Place]] = {}

    def run(self, what: Scenario) -> list[Any]:
        """Run a scenario and return each rank's value. Raises ScenarioFailed."""
        if any(worker.count_threads() > MAX_THREADS for worker in self._workers):
            self._stop_workers()
        daemons, place = self._start_service((what.service, what.ranks))
        if what.fails_job:
            daemons.expected_errors.append(f"ERROR coordinator: job '{what.name} ")
        try:
            workers = self._start_workers(what.ranks)
            task = {"name": what.name, "module": what.act.__module__, "place": place}
            task["folder"] = str(self._make_folder("scenario"))
            for worker in workers:
                worker.result.unlink(missing_ok=True)
                publish(worker.task, task)
                worker.task_bell.ring()
            _supervise(workers, daemons, what.limit)
        except BaseException as error:  # also pytest's timeout
            error.add_note(self._discard(what))
            raise
        return [json.loads(worker.result.read_text()) for worker in workers]

    def stop_services(self, keep: Scenario | None = None) -> None:
        """Stop all services but that of ``keep``. ``close`` returns the complaints about them."""
        for key in list(self._services):
            if keep is None or key != (keep.service, keep.ranks):
                daemons, _ = self._services.pop(key)
                self._complaints += daemons.complaints() + daemons.close(END_LIMIT)

    def close(self) -> list[str]:
        """End all processes; return complaints about their exit codes and logs."""
        self._stop_workers()
        self.stop_services()
        complaints = self._complaints
        self._complaints = []
        return complaints

    def _stop_workers(self) -> None:
        (self._folder / "end").touch()
        for worker in self._workers:
            worker.task_bell.ring()
        for worker in self._workers:
            worker.exits_within(END_LIMIT)
            if code := worker.stop(END_LIMIT):
                self._complaints.append(f"rank {worker.rank} ended with {code}: {worker.tail}")
        self._workers = []
        self._folder = self._make_folder("workers")

    def _make_folder(self, kind: str) -> Path:
        return Path(tempfile.mkdtemp(prefix=f"{kind}-", dir=self._root))

    def _start_service(self, key: tuple[str, int]) -> tuple[Daemons, Place]:
        if key not in self._services:
            daemons = Daemons(self._make_folder("service"))
            try:
                self._services[key] = daemons, start_service(daemons, *key)
            except BaseException:
                daemons.kill()
                raise
        return self._services[key]

    def _start_workers(self, ranks: int) -> list[Worker]:
        for rank in range(len(self._workers), ranks):
            self._workers.append(Worker(self._folder, rank, self._script, self._env))
        workers = self._workers[:ranks]

        def have_started() -> bool:
            _require_alive(workers)
            return all(worker.progress.exists() for worker in workers)

        until(have_started, START_LIMIT, "the workers start")
        return workers

    def _discard(self, what: Scenario) -> str:
        """Kill the workers and the service of a failed scenario, and return their logs."""
        daemons, _ = self._services.pop((what.service, what.ranks))
        complaints = daemons.complaints()
        workers, self._workers, self._folder = self._workers, [], self._make_folder("workers")
        for worker in workers:  # all at once, before one of them notices the loss of another
            worker.send_signal(DUMP_STACKS)
        for worker in workers:
            worker.exits_within(2.0)
            worker.kill_group()
        daemons.kill()
        logs = [f"--- rank {each.rank}\n{each.tail}" for each in workers[: what.ranks]]
        logs.sort(key=lambda log: "Traceback" in log)  # the cause comes last
        return "\n".join(logs + complaints)


def _supervise(workers: list[Worker], daemons: Daemons, limit: float) -> None:
    """Wait for the results of all ranks."""
    progress = Progress(workers, limit)
    while daemons.alive and (late := [each.rank for each in workers if not each.result.exists()]):
        _require_alive(workers)
        if progress.has_stalled():
            raise ScenarioFailed(f"no progress for {limit:g} s; ranks {late} have not finished")
        workers[late[0]].result_bell.wait(0.2)
    if daemons.complaints():
        raise ScenarioFailed("a daemon has ended or logged an error")


def _require_alive(workers: list[Worker]) -> None:
    for worker in workers:
        if (code := worker.poll()) is not None:
            raise ScenarioFailed(f"rank {worker.rank} ended with {code}")
