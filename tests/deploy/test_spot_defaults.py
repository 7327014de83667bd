"""What ``--failover`` implies without ``--serve``."""

from pathlib import Path

import pytest

from gradsum.deploy.cli import entry_point
from gradsum.deploy.launch import run
from gradsum.deploy.service import addresses, planning
from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support.daemons import QUICK
from tests.support.polling import until
from tests.support.processes import LIMIT

LISTED = "127.0.0.1,127.0.0.2,127.0.0.3"


@pytest.fixture
def launch(monkeypatch):
    calls = []
    monkeypatch.setattr(run, "run", lambda *args: calls.append(args) or 0)
    monkeypatch.setattr(entry_point, "_start_log", lambda *_: None)

    def launch(words):
        assert entry_point.main(["launch", "--failover", *words.split(), "--", "true"]) == 0
        return calls[-1]

    return launch


@pytest.mark.parametrize(
    ("machine", "flags", "wanted"),
    [
        (1, "", (3, 0, 2, 20, False)),
        (3, "--nproc-per-node 8 --preload peft", (3, 2, 16, 20, False)),
        (2, "--min_workers=1 --max-restarts 0 --node-rank 0", (3, 0, 1, 0, False)),
        (2, "--nnodes 4", (4, 1, 3, 20, False)),
        (2, "--max-workers 5", (3, 1, 3, 20, False)),
        (2, "--join", (1, 0, 0, 20, True)),
        (9, "", (1, 0, 0, 20, True)),
        (9, "--nnodes 4", (1, 0, 0, 20, True)),
        (9, "--node-rank 1", (3, 1, 2, 20, False)),
        (2, "--serve --min-workers 1", (1, 0, 1, 0, False)),
    ],
)
def test_given_flags_win_over_the_list(launch, monkeypatch, machine, flags, wanted):
    monkeypatch.setattr(addresses, "is_own", lambda address: address == f"127.0.0.{machine}")
    it, *notes = launch(f"{LISTED} {flags}")
    found = it.layout.launchers, it.layout.launcher, it.min_workers, it.max_restarts, it.join
    assert found == wanted and it.serve and bool(notes) == ("--serve" not in flags)


def test_the_choice_and_the_wait_of_a_lone_machine_are_printed(launch):
    _, choice, wait = launch(f"{LISTED} --bind 127.0.0.2")
    flags = "--serve --nnodes 3 --node-rank 1 --min-workers 2 --max-restarts 20"
    assert choice.endswith(f"127.0.0.3:7700 implies {flags}")
    assert "waits 300 s" in wait and "105 minutes" in wait


def test_launchers_of_one_machine_take_different_ranks(launch):
    listed = f"127.0.0.1:{find_lasting_port()},127.0.0.1:{find_lasting_port()}"
    launches = [launch(listed)[0] for _ in range(3)]
    assert [(it.layout.launcher, it.join) for it in launches] == [(0, 0), (1, 0), (0, 1)]


@pytest.mark.parametrize(
    ("ports", "is_needed"),
    [("7700-7701", 1), ("7699-7701", 1), ("7700-7702", 0), ("7710-7711", 0), (None, 0)],
)
def test_an_unlisted_coordinator_leaves_a_server_its_ports(ports, is_needed):
    assert planning.needs_port(ports, 1, 7700) == is_needed


def test_one_command_starts_a_job_and_replaces_its_first_machine(processes, tmp_path):
    def start(*flags):
        return processes.gradsum(
            "launch",
            "--failover",
            " ".join(listed),
            "--keys",
            str(tmp_path / "keys"),
            *flags,
            "--",
            "python",
            str(Path(__file__).with_name("barrier_worker.py")),
            **QUICK,
        )

    def wait_for(launcher, text):
        until(lambda: text in launcher.out + launcher.err, LIMIT, lambda: launcher.tail)

    processes.logs_to_files = True
    generate(tmp_path / "keys")
    listed = [f"127.0.0.1:{find_lasting_port()}" for _ in range(2)]
    first = start()
    wait_for(first, "--node-rank 0")
    second = start()
    wait_for(second, f"running 0 with 2 of 2 at {listed[0]}")
    first.kill()
    unlisted = start("--bind", "127.0.0.9")
    wait_for(unlisted, f"with 2 of 2 at {listed[1]}")
    (tmp_path / "finish").touch()
    assert (second.wait(), unlisted.wait()) == (0, 0), unlisted.tail
    assert "implies --serve --join" in unlisted.err and "--keys" not in second.err + unlisted.err
