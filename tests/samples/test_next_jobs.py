"""New jobs use what earlier services have stored: a journal, and the keys of a tuning file."""

import json
import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest

from gradsum.deploy.service.queries import ask
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.held_port import held_port
from tests.support.polling import until

SAMPLES = Path(__file__).parent


@pytest.fixture
def daemons(tmp_path):
    with closing(Daemons(tmp_path, GLOO_SOCKET_IFNAME="lo", GRADSUM_HEARTBEAT="0.2")) as daemons:
        yield daemons


def start_workers(daemons, script, *arguments, **variables):
    words = [sys.executable, str(script), *arguments]
    variables |= {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2"}
    return [daemons.spawn(words, RANK=rank, **variables) for rank in "01"]


def finish(daemons, workers):
    (daemons.folder / "end").touch()
    for worker in workers:
        assert worker.wait() == 0, worker.tail


def test_a_service_starts_with_the_journal_of_0_4_0_and_runs_the_next_job(daemons, tmp_path):
    shutil.copy(SAMPLES / "v0_4_0/journal-service", tmp_path / "journal")
    daemons.start(2, 1, 1, "--journal", "journal", "--suspect", "1", "--lease", "3")

    def has_only_new_members():
        status = ask(daemons.address, START)
        return status["state"] == "idle" and len(status["servers"]) == 1

    until(has_only_new_members, START, "the members of the journal are gone")
    script = ROOT / "tests/e2e/stepping_worker.py"
    finish(daemons, start_workers(daemons, script, GRADSUM_JOB="ann"))
    results = [json.loads((tmp_path / f"result.{rank}").read_text()) for rank in "01"]
    assert results == [[2, [-5.0, -15.0, -25.0]]] * 2


@pytest.mark.parametrize(
    ("front_end", "key"),
    [
        ("ddp", "5e9e5db8cf7b0a330d88ff1fe614b983-2w-1s"),
        ("optimizer", "b1d9209e35abd4ed2d7eb4a2987cbd23-2w-1s"),
    ],
)
def test_a_job_has_the_key_under_which_0_4_0_has_stored_its_tuning(front_end, key, daemons):
    file = daemons.folder / "tuned.json"
    daemons.start(2, 1, 1, "--tune", "--tune-file", str(file))
    with held_port() as port:
        store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        workers = start_workers(daemons, SAMPLES / "tuned_worker.py", front_end, **store)
        until(file.exists, START, lambda: f"the job is tuned: {workers[0].tail}")
        finish(daemons, workers)
    assert list(json.loads(file.read_text())["jobs"]) == [key]
