"""Jobs and daemons of this release work with the real ones of 0.9.0, which git checks out."""

import os
import subprocess
import sys

import pytest

from benchmarks.harness.checkout import check_out
from benchmarks.harness.errors import Failed
from tests.nodes.team import run_team
from tests.support.daemons import START
from tests.support.polling import until
from tests.support.processes import LIMIT

pytestmark = pytest.mark.long

RELEASE = "1b4f9814"


@pytest.fixture(scope="module")
def releases():
    """The variables of a process, by its release."""
    try:
        with check_out(RELEASE) as tree:
            old = {"PYTHONPATH": str(tree / "src"), "TEST_FORKS": "0"}
            code = "import gradsum.server.daemon as module; print(module.__file__)"
            found = subprocess.check_output([sys.executable, "-c", code], env=os.environ | old)
            assert found.decode().startswith(str(tree))
            yield {"old": old, "new": {}}
    except Failed as why:
        pytest.skip(f"this checkout lacks the history: {why}")


def wait_for_steps(team, name, launchers):
    (team.folder / f"{name}.trains").unlink(missing_ok=True)
    team.wait_for_training(name, launchers)


def are_servers_back(team):
    """Return whether each server has sent a heartbeat, whose counters the journal lacks."""
    servers = team.read_status("--job", "a")["servers"]
    return bool(servers) and all(server["info"] for server in servers)


@pytest.mark.parametrize(
    ("coordinator", "servers", "job", "jobs"),
    [
        ("new", "new", "old", ""),
        ("new", "new", "old", "--jobs 2"),
        ("old", "old", "new", ""),
        ("old", "old", "new", "--jobs 2"),
        ("new", "old", "new", "--jobs 2"),
        ("old", "new", "old", ""),
    ],
)
def test_jobs_survive_restarts_of_a_service(tmp_path, releases, coordinator, servers, job, jobs):
    with run_team(tmp_path) as team:
        options = [*(jobs or "--workers 2").split(), "--servers", "2", "--journal", "journal"]
        team.start_coordinator(*options, **releases[coordinator])
        words = ["server", "--coordinator", team.address, *jobs.split()]
        daemons = [team.gradsum(*words, **releases[servers]) for _ in range(2)]
        until(lambda: len(team.read_status()["service"]["pool"]) == 2, START, "both register")

        first = team.start_job("a", "run", **releases[job])
        wait_for_steps(team, "a", first)
        team.coordinator.kill()
        team.coordinator.wait()
        team.start_coordinator(*options, bind=team.address, **releases[coordinator])
        # Steps need no coordinator, but a server can only drain once it has reached the new one.
        until(lambda: are_servers_back(team), START, "the servers reconnect")
        wait_for_steps(team, "a", first)
        assert daemons[0].stop(LIMIT) == 0
        wait_for_steps(team, "a", first)
        team.finish("a", first)

        daemons[0] = team.gradsum(*words, **releases[servers])
        second = team.start_job("b", "launch --serve", **releases[job])
        wait_for_steps(team, "b", second)
        team.finish("b", second)
        outcomes = team.read_status()["service"]["finished"]
        assert [(each["job"], each["state"]) for each in outcomes] == [("b", "done"), ("a", "done")]
        assert all(daemon.running for daemon in daemons)
        assert "Traceback" not in team.coordinator.err
