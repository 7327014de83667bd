"""What users have stored opens whole: files that earlier releases wrote, as README.md tells."""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from gradsum import config
from gradsum.deploy.cli import entry_point as cli
from gradsum.proto.control import Gather, Gathered, Heartbeat
from gradsum.proto.plans import Go, PlanMessage
from gradsum.proto.transport.keys import ROLES, Keys
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.jobs.hosted_job import JobFactory, claim_journal
from gradsum.scheduler.coordinator.journal.file import JournalFile
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.tuning.tune_file import TuneFile
from gradsum.scheduler.tuning.tuner import Setting
from tests.samples.successor import Successor
from tests.scheduler.driver import CoreDriver, spec
from tests.support import PROCESS_LIMIT
from tests.support.daemons import running

SAMPLES = Path(__file__).parent

Say = Callable[..., dict[str, Any]]


@pytest.fixture
def say(capsys: pytest.CaptureFixture[str]) -> Say:
    """What a command says as JSON."""

    def call(*words: object, code: int = 0) -> dict[str, Any]:
        capsys.readouterr()
        assert cli.main([*map(str, words), "--json"]) == code
        found: dict[str, Any] = json.loads(capsys.readouterr().out)
        return found

    return call


def test_a_coordinator_goes_on_with_the_job_of_a_journal(tmp_path: Path) -> None:
    journal = tmp_path / "journal"
    shutil.copy(SAMPLES / "journal", journal)
    driver = Successor(journal)
    assert driver.core.phase is JobPhase.RUNNING
    for peer in (b"s0", b"w0", b"w1"):
        driver.send(peer, Heartbeat(driver.tokens[peer], 12, 2, 0, b"", 0.0, {}))
    plan = driver.last(b"s0", PlanMessage)
    assert (plan.job, plan.epoch, plan.fence, plan.step) == ("digits", 2, 2, 3)
    assert plan.members == ((0, 2), (1, 3))
    assert plan.packing == (7, 6, 5, 4), "in the order in which gradients got ready"
    assert dict(plan.tokens) == {0: driver.tokens[b"w0"], 1: driver.tokens[b"w1"]}
    driver.acknowledge()
    assert driver.last(b"w1", Go).plan._replace(tokens=()) == plan._replace(tokens=())
    for peer in driver.worker_peers:
        assert driver.register(peer, 3, spec("loss", 3)) == (8,), "its answer was lost"
        assert driver.register(peer, 4, spec("loss", 3), spec("accuracy")) == (8, 9)
        driver.send(peer, Gather(5, "barrier", 1, b"\xc0"))
        assert driver.last(peer, Gathered).req == 5, "the others have passed this barrier"
    assert not driver.junk()
    assert not driver.over()


def resume_job(driver: CoreDriver, job: str) -> PlanMessage:
    """Reconnect all members, check the job's tensors and barrier, and return its plan."""
    assert driver.core.phase is JobPhase.RUNNING
    for peer in driver.tokens:
        driver.beat(peer)
    for peer in driver.worker_peers:
        tensors = spec("new"), spec("loss", 4), spec(f"{job}.weight", 4)
        assert driver.register(peer, 4, *tensors) == (2, 1, 0)
        driver.send(peer, Gather(5, "barrier", 1, b"\xc0"))
        assert driver.last(peer, Gathered).req == 5
    assert not driver.junk()
    assert not driver.over()
    plan = driver.last(b"s0", PlanMessage)
    assert (plan.job, plan.epoch, plan.slice_bytes) == (job, 1, 16 << 20)
    return plan


def test_a_coordinator_resumes_a_job_with_a_relay(tmp_path: Path) -> None:
    driver = Successor(Path(shutil.copy(SAMPLES / "c19011c/journal-relay", tmp_path)))
    assert set(driver.tokens) == {b"s0", b"r0", b"w0", b"w1"}
    plan = resume_job(driver, "relayed")
    assert plan.members == ((0, 4), (1, 3))
    (machine,) = plan.machines
    assert machine.ranks == (0, 1)
    assert [(r.incarnation, r.data) for r in machine.relays] == [(2, "tcp://127.0.0.1:37047")]
    assert driver.last(b"r0", PlanMessage).machines == plan.machines


def test_a_service_resumes_all_jobs_of_its_journals(tmp_path: Path) -> None:
    tokens = {}
    for sample in SAMPLES.glob("c19011c/journal-jobs.*"):
        with closing(JournalFile(Path(shutil.copy(sample, tmp_path)))) as file:
            seats = file.durable.seats.values()
            tokens[file.durable.plan.job] = {
                f"{s.role[0]}{s.rank}".encode(): s.token for s in seats
            }
    journal = Path(shutil.copy(SAMPLES / "c19011c/journal-jobs", tmp_path))
    with closing(JournalFile(journal)) as file:
        name = claim_journal(file, 1, "the next one", "a fresh id", 100.0)
    assert name == "f25441c578bcb57f"
    maker = JobFactory(
        name, "the next one", lambda n: Config(workers=n, servers=1), lambda: bytes(16), journal
    )
    members = {}
    for slot in maker.resume(100.0):
        with closing(slot):
            driver = CoreDriver(workers=slot.core.config.workers)
            driver.core, driver.tokens = slot.core, tokens[slot.job]
            members[slot.job] = resume_job(driver, slot.job).members
    assert members == {"vision": ((0, 1), (1, 2)), "speech": ((0, 1), (1, 3), (2, 4))}


def test_training_resumes_exactly_from_compression_residuals(
    tmp_path: Path, repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(repository), prepend=os.pathsep)
    words = [sys.executable, str(SAMPLES / "resume_worker.py")]
    with running(tmp_path, 2, 1) as daemons:
        job = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2"}
        for worker in [daemons.spawn(words, RANK=rank, **job) for rank in "01"]:
            assert worker.wait(PROCESS_LIMIT) == 0, worker.err


def test_findings_of_tuning_are_shown_and_used(say: Say) -> None:
    (record,) = TuneFile(SAMPLES / "tune.json").records.values()
    assert record.fingerprint.endswith("-2w-1s")
    assert record.setting == Setting(slice_bytes=1 << 19, window=16, pack_bytes=1 << 19)
    assert (record.state, record.points, round(record.seconds, 3)) == ("left alone", 5, 0.037)
    (shown,) = say("tune", "--file", SAMPLES / "tune.json")["jobs"].values()
    assert shown["slice_bytes"] == 1 << 19


def test_keys_stay_valid(tmp_path: Path) -> None:
    folder = tmp_path / "keys"
    shutil.copytree(SAMPLES / "keys-for-tests-only", folder)
    for secret in folder.glob("*.secret"):
        secret.chmod(0o600)  # a clone has other rights
    for role in ROLES:
        keys = Keys(folder, role)
        assert keys.public == keys.pinned(role)
        assert keys.role_of(keys.public) == role
    assert len(keys.allowed_keys()) == len(ROLES)


@pytest.mark.parametrize("named", [{}, {"GRADSUM_CONFIG": str(SAMPLES / "gradsum.toml")}])
def test_a_settings_file_means_what_it_did(
    named: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path if named else SAMPLES)
    found = config.load({}, named)
    assert {name: value for name, value, origin, _ in found.table() if origin != "default"} == {
        "coordinator": "10.0.0.1:7700,[fd00::1]:7700",
        "job": "digits",
        "world_size": 4,
        "share_gradients": True,
        "nan_guard": True,
        "transport": "tcp",
        "slice_bytes": 512 << 10,
        "credit_bytes": 4_000_000,
        "skew_bytes": None,
        "lease": 12.5,
        "stall_timeout": 600.0,
        "trace": "/var/tmp/traces",
    }


def test_flight_records_still_name_who_was_missing(say: Say) -> None:
    said = say("doctor", "--flight", SAMPLES / "flight", code=1)
    (one,) = said["missing"]
    assert (one["rank"], one["tensor"], one["version"]) == (1, "loss", 2)
    assert (one["what"], one["waiting"]) == ("has not pushed", [0])
    assert (said["skipped"], said["silent"]) == ({}, [])


def test_traces_still_make_one_timeline(say: Say, tmp_path: Path) -> None:
    out = tmp_path / "timeline.json"
    said = say("trace", "merge", SAMPLES / "traces", "--out", out)
    assert {p["name"] for p in said["processes"]} == {"server 0", "worker 0", "worker 1"}
    assert said["ends_without_arrow"] == 0
    events = json.loads(out.read_text())["traceEvents"]
    pushes = Counter(e["name"] for e in events if e["ph"] == "X" and e["cat"] == "push")
    assert pushes == {"loss": 4}, "two ranks, twice"
