"""Flight records of real processes: who was missing, and a record from everybody who can write."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gradsum.deploy.cli import entry_point as cli
from tests.support.daemons import QUICK, START, Daemons, running
from tests.support.polling import until
from tests.support.processes import Process

SCRIPT = """
import pathlib, sys, time, gradsum
gradsum.init()
print("ready", flush=True)
while not pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.02)
"""


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    """One service for three jobs. Nobody has asked for records, so they go where they always go."""
    folder = tmp_path_factory.mktemp("service")
    (folder / "tmp").mkdir()
    env = QUICK | {"TMPDIR": str(folder / "tmp")}
    with running(folder, workers=3, servers=2, env=env) as daemons:
        yield daemons


@pytest.fixture
def records(service: Daemons) -> Path:
    """The default folder, emptied."""
    folder = service.folder / "tmp" / f"gradsum-flight-{os.getuid()}"
    for path in folder.iterdir() if folder.exists() else ():
        path.unlink()
    return folder


def written(records: Path) -> set[str]:
    """Who has written, such as "worker-2"."""
    names = [path.name for path in records.glob("*.jsonl")] if records.exists() else []
    return {"-".join(name.split("-")[:2]) if name[0] != "c" else "coordinator" for name in names}


def doctor(records: Path, capsys: pytest.CaptureFixture[str]) -> tuple[int, dict[str, Any]]:
    capsys.readouterr()
    code = cli.main(["doctor", "--flight", str(records), "--json"])
    return code, json.loads(capsys.readouterr().out)


def start(service: Daemons, *late: str, size: int = 3) -> list[Process]:
    """Ranks that sum ``fc.weight`` twice; before the second time the last one does ``late``."""
    acts = ("sum:fc.bias", "sum:fc.weight")
    return [
        service.worker(rank, size, *acts, *(late if rank == size - 1 else ()), "sum:fc.weight")
        for rank in range(size)
    ]


EVERYBODY = {"coordinator", "server-0", "server-1", "worker-0", "worker-1", "worker-2"}


def test_a_rank_that_stays_away_is_named_by_the_records_of_all(
    service: Daemons, records: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    go = service.folder / "go"
    workers = start(service, f"await:{go}")
    until(lambda: written(records) == EVERYBODY, START, f"all write: {written(records)}")
    code, said = doctor(records, capsys)
    (one,) = said["missing"]
    assert (code, one["rank"], one["tensor"], one["version"]) == (1, 2, "fc.weight", 2)
    assert (one["what"], one["waiting"]) == ("has not pushed", [0, 1])
    assert f"pid {workers[2].pid}" in one["process"]
    assert "plain_worker.py" in one["last"], "where its script is"
    assert (said["silent"], said["skipped"], said["failure"]) == ([], {}, "")
    go.touch()
    assert [worker.wait(START) for worker in workers] == [0, 0, 0]
    for worker in workers:
        assert worker.err.count("flight record written") == 1, worker.err
        assert f"gradsum doctor --flight {records}" in worker.err
    assert {path.name for path in service.folder.iterdir() if path.suffix == ".jsonl"} == set()


def test_a_stopped_rank_is_named_though_it_cannot_write(
    service: Daemons, records: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    workers = start(service, "stop")
    try:
        assert [worker.wait(START) for worker in workers[:2]] == [1, 1]
        until(lambda: written(records) == EVERYBODY - {"worker-2"}, START, "the others write")
        until(lambda: doctor(records, capsys)[1]["failure"], START, "the coordinator writes again")
    finally:
        os.kill(workers[2].pid, signal.SIGKILL)
    code, said = doctor(records, capsys)
    (one,) = said["missing"]
    assert (code, one["rank"], one["tensor"], one["version"]) == (1, 2, "fc.weight", 2)
    assert f"pid {workers[2].pid}" in one["process"]
    assert "it has written no record; the coordinator last heard from it" in one["last"]
    assert said["failure"].startswith("worker rank 2 (")


@pytest.mark.long
def test_sigusr1_asks_one_process_or_by_the_coordinator_all(
    service: Daemons, records: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    end = service.folder / "end"
    place = {"GRADSUM_COORDINATOR": service.address, "WORLD_SIZE": "3", "RANK": "1"}
    script = service.spawn([sys.executable, "-c", SCRIPT, str(end)], **place)
    workers = [script, *(service.worker(rank, 3, f"await:{end}") for rank in (0, 2))]
    until(lambda: "ready" in script.out, START, "the job runs")
    (server,) = [s for s in service.servers if "server 1 ready" in s.err]
    for process, name in ((script, "worker-1"), (server, "server-1")):
        before = written(records)
        os.kill(process.pid, signal.SIGUSR1)
        until(lambda: written(records) == before | {name}, 5.0, f"{name} writes alone")  # noqa: B023
    assert service.coordinator is not None
    os.kill(service.coordinator.pid, signal.SIGUSR1)
    until(lambda: written(records) == EVERYBODY, 5.0, "all write")
    assert doctor(records, capsys)[0] == 0, "nobody waits"
    end.touch()
    assert [worker.wait(START) for worker in workers] == [0, 0, 0]
    assert service.alive
