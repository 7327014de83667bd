"""``--collectives`` under real launchers, each of which counts as a machine."""

import json
import os
import re
import sys
from contextlib import closing

import pytest

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.nodes.fast_interfaces import MOCK
from tests.support import ROOT
from tests.support.processes import LIMIT, Processes


def run_machines(folder, words, script, values=("all", "all"), **env):
    """Return the launchers' exit codes and logs, and the ranks' results."""
    generate(folder / "keys")
    words += f" --nnodes 2 --master-addr 127.0.0.1 --master-port {find_lasting_port()} --keys keys"
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    env |= {"PYTHONPATH": path, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    with closing(Processes(folder, **env)) as machines:
        nodes = []
        for node, value in enumerate(values):
            own = f"--node-rank={node} --collectives {value} -m tests.nodes.shards_worker {script}"
            nodes.append(machines.spawn([sys.executable, "-c", MOCK, *f"{words} {own}".split()]))
        codes, _, logs = zip(*(node.finish(2 * LIMIT) for node in nodes), strict=True)
    return codes, logs, [json.loads(it.read_text()) for it in sorted(folder.glob("result-*"))]


@pytest.fixture(scope="module")
def forms(tmp_path_factory):
    """The job whose ranks check every form of the calls, from several threads."""
    folder, words = tmp_path_factory.mktemp("forms"), "run --nproc-per-node 2"
    codes, logs, results = run_machines(folder, words, "forms", NCCL_SOCKET_IFNAME="fast")
    assert codes == (0, 0), "\n".join(logs)
    return logs, results


def test_the_connections_are_encrypted_and_follow_the_selected_interfaces(forms):
    _, results = forms
    assert [each["host"] for each in results] == ["127.0.0.2", "127.0.0.3"] * 2
    assert [each["is_encrypting"] for each in results] == [[True] * 3] * 4


def test_resident_memory_stays_level(forms):
    """Those steps gather 96 MB."""
    assert max(each["growth"] for each in forms[1]) < 4 << 20


def test_the_summary_gives_the_savings_and_the_reasons(forms):
    logs, _ = forms
    for log in logs:
        line = r"shards: this machine's (\S+) MiB .* took (\S+) MiB .* saved (\S+) MiB; .* held \d"
        plain, sent, saved = map(float, re.search(line, log).groups())
        assert 228 < plain < 240 and sent < plain / 2
        assert saved == pytest.approx(plain - sent, abs=0.2)
        assert "shards: all_gather takes the general path, because the group of ranks 0-2" in log
        assert "shards: reduce_scatter takes the general path, because MAX is not a sum" in log
        assert "not encrypted" not in log
    assert "unequally many ranks on its machines, from 1 to 2" in logs[0]


def test_a_dead_peer_is_named_and_a_restart_has_empty_caches(tmp_path):
    codes, logs, results = run_machines(tmp_path, "run --max-restarts 1", "crash", ["gather"] * 2)
    assert codes == (0, 0), "\n".join(logs)
    error = (tmp_path / "error").read_text()
    assert "all_gather of 20000 x float32" in error and "rank 1" in error, error
    assert [40_000 < 2 * first == second == third for first, second, third in results] == [
        True,
        True,
    ]


@pytest.mark.parametrize(
    ("end", "text"),
    [("exit", "rank 3 has exited"), pytest.param("kill", "rank 3", marks=pytest.mark.long)],
)
def test_a_rank_that_ends_before_its_first_use_is_named(tmp_path, end, text):
    run_machines(tmp_path, "run --nproc-per-node 2", f"desert {end}")
    error = (tmp_path / "error").read_text()
    assert "all_gather of 20000 x float32" in error and text in error, error


@pytest.mark.parametrize(
    ("command", "values"),
    [
        ("run", ("allreduce", "all")),
        ("launch", ("allreduce", "all")),
        pytest.param("launch", ("all", "allreduce"), marks=pytest.mark.long),
        pytest.param("launch", ("all", "gather"), marks=pytest.mark.long),
    ],
)
def test_machines_that_disagree_fail_at_the_start(tmp_path, command, values):
    if command == "launch":
        command += f" --serve --override-backend --coordinator 127.0.0.1:{find_lasting_port()}"
    codes, logs, results = run_machines(tmp_path, command, "crash", values)
    assert all(codes) and not results
    for log in logs:
        found = re.search(r"has --collectives (\w+), but .* has --collectives (\w+)", log)
        assert found and set(found.groups()) == set(values), log
