"""Real launchers on a service that others use too: their servers serve only their own job."""

import pytest

from tests.nodes.team import run_team
from tests.support.polling import until
from tests.support.processes import LIMIT


@pytest.fixture
def team(tmp_path):
    with run_team(tmp_path) as team:
        yield team


@pytest.mark.parametrize(
    "launcher", ["run", pytest.param("launch --serve", marks=pytest.mark.long)]
)
def test_a_launcher_neither_serves_the_next_job_nor_waits_for_it(team, launcher):
    team.start_service("--workers", "2")
    (team.folder / "a.uploads").touch()
    first = team.start_job("a", launcher)
    team.wait_for_training("a", first)
    until(lambda: len(team.list_servers("a")) >= 3, LIMIT, "it gets its launchers' servers")
    (team.folder / "a.stop").touch()
    team.coordinator.wait_for_log("job 'a' is over: done", LIMIT)
    second = team.start_job("b", "launch")
    team.wait_for_training("b", second)
    assert team.list_servers("b") == {team.shared.pid}
    (team.folder / "a.uploads").unlink()
    team.finish("a", first)
    assert not any("serving the rest of the job" in each.err for each in first)
    team.finish("b", second)
    assert team.read_status()["evicted"]["server"] == 0


def test_with_several_jobs_a_launcher_serves_its_own_to_the_end(team):
    team.start_service("--jobs", "2")
    (team.folder / "a.lingers").touch()
    first = team.start_job("a", "launch --serve")
    team.wait_for_training("a", first)
    until(lambda: team.shared.pid in team.list_servers("a"), LIMIT, "it borrows the idle server")
    second = team.start_job("b", "launch")
    team.wait_for_training("b", second)
    assert team.list_servers("b") == {team.shared.pid}
    assert len(team.list_servers("a") - {team.shared.pid}) >= 2
    (team.folder / "a.stop").touch()
    first[1].wait_for_log("serving the rest of the job", LIMIT)
    (team.folder / "a.lingers").unlink()
    team.finish("a", first)
    team.finish("b", second)
    until(lambda: team.read_status()["service"]["finished_counts"]["done"] == 2, LIMIT, "both end")
