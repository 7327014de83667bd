"""A lost push reaches the job's own log and its exit code, also with daemons of 0.9.0 (R6)."""

import sys

import pytest

from benchmarks.harness.checkout import check_out
from benchmarks.harness.errors import Failed
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until

pytestmark = pytest.mark.long

RELEASE = "1b4f9814"
LOST = "lacks the last pushes of rank 1"
DOUBT = "may lack the last pushes of rank 1"


@pytest.fixture(scope="module")
def old_release():
    """The variables of a process of 0.9.0."""
    try:
        with check_out(RELEASE) as tree:
            yield {"PYTHONPATH": str(tree / "src"), "TEST_FORKS": "0"}
    except Failed as why:
        pytest.skip(f"this checkout lacks the history: {why}")


@pytest.mark.parametrize(
    ("mode", "strict", "departure", "old", "message"),
    [
        ("push_pull", "0", "leaves", (), LOST),
        ("slack", "1", "leaves", (), ""),
        ("slack", "1", "killed", (), ""),
        ("push_pull", "1", "killed", (), DOUBT),
        ("push_pull", "1", "leaves", ("server",), LOST),
        ("push_pull", "1", "leaves", ("server", "coordinator"), LOST),
        ("push_pull", "1", "leaves", ("job",), LOST),
    ],
)
def test_r6_a_rank_departs_while_the_only_server_is_down(
    tmp_path, request, mode, strict, departure, old, message
):
    env = {role: {} for role in ("coordinator", "server", "job")}
    for role in old:
        env[role] = request.getfixturevalue("old_release")
    daemons = Daemons(tmp_path, GRADSUM_CONNECT_TIMEOUT="120")

    def start_server():
        return daemons.gradsum(
            "server", "--shards=1", "--coordinator", daemons.address, **env["server"]
        )

    def start_rank(rank):
        words = [sys.executable, str(ROOT / "tests/e2e/lost_push_worker.py"), mode, str(tmp_path)]
        place = {"GRADSUM_COORDINATOR": daemons.address, "RANK": str(rank), "WORLD_SIZE": "2"}
        return daemons.spawn(words, GRADSUM_STRICT=strict, **place, **env["job"])

    try:
        least = ("--min-workers", "1") if departure == "killed" else ()
        daemons.start_coordinator("--workers", "2", "--servers", "1", *least, **env["coordinator"])
        server, reader, other = start_server(), start_rank(0), start_rank(1)
        until((tmp_path / "added").exists, START, lambda: f"rank 1 adds: {other.tail}")
        server.kill()
        daemons.coordinator.wait_for_log("no server is left", START)
        if departure == "killed":
            other.kill()
        else:
            (tmp_path / "leave").touch()
            assert other.wait(START) == 0
        start_server()
        until(lambda: daemons.coordinator.err.count(" is active") > 1, START, "the job recovers")
        (tmp_path / "read").touch()
        code = reader.wait(START)
        if message == LOST:
            assert code == 1 and "read" not in reader.out
        else:
            assert code == 0 and reader.out == "read 2.0\n"
        if message:
            assert message in reader.err
            daemons.coordinator.wait_for_log("the last pushes of rank 1", START)
        else:
            assert "last pushes" not in reader.err
        assert "Traceback" not in daemons.coordinator.err
        assert "Gather" not in daemons.coordinator.err
    finally:
        daemons.close()
