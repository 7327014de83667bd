"""``--hosts`` beside other jobs, behind other shells, and with a reader that pauses."""

import shutil
import subprocess
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from gradsum.deploy.cli import entry_point
from gradsum.deploy.hosts import inspection
from gradsum.deploy.hosts.check import compare_targets
from gradsum.deploy.hosts.connection import build_command
from gradsum.deploy.hosts.controller import Controller
from gradsum.deploy.hosts.host_lists import Host
from gradsum.deploy.hosts.inspection import choose_port
from gradsum.deploy.hosts.machine import Machine
from gradsum.deploy.service.host_messages import LOADER, Failed, Inspect
from gradsum.proto.transport.interfaces import Interface
from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support.polling import until
from tests.support.processes import LIMIT, Processes

PRINTER = """
import pathlib, time
print("a line\\n" * 50_000, flush=True)
pathlib.Path("printed").touch()
time.sleep(600)
"""


def test_two_jobs_never_choose_the_same_port_before_either_has_bound_it():
    usual = find_lasting_port()
    assert choose_port(usual) == usual
    assert choose_port(usual) != usual


@pytest.mark.parametrize("shell", ["sh", "bash", "tcsh", "fish"])
def test_every_login_shell_starts_the_same_interpreter(tmp_path, shell):
    if not shutil.which(shell):
        pytest.skip(f"needs {shell}")
    python = tmp_path / 'it\'s "$a" !b \\\\c'
    python.write_text('#!/bin/sh\nprintf %s "$3"\n')
    python.chmod(0o755)
    line = build_command(Host("gpu1"), str(python), 1.0)[-1]
    done = subprocess.run([shell, "-c", line], capture_output=True, text=True, timeout=LIMIT)
    assert done.stdout == LOADER, done.stderr


@pytest.mark.long
def test_a_reader_that_pauses_is_no_silent_machine(tmp_path):
    """The output fills its pipe, as under ``| less``."""
    lease = 6
    (tmp_path / "train.py").write_text(PRINTER)
    variables = {"GRADSUM_LEASE": str(lease), "GRADSUM_CONNECT_TIMEOUT": str(LIMIT)}
    with closing(Processes(tmp_path, TEST_FORKS="0", **variables)) as processes:
        controller = processes.gradsum("launch", "--hosts", "localhost:1", "train.py")
        until((tmp_path / "printed").exists, LIMIT, "the script prints")
        time.sleep(lease + 1)  # the pause itself
        controller.terminate()
        code, out, err = controller.finish()
    assert code == 143, err
    assert out.count("a line") == 50_000
    assert "localhost has been silent" not in err


def test_a_failure_with_a_hint_stays_on_the_line_of_its_host():
    report = Failed("rank 1 failed: no directory\n  hint: create it", is_cause=True)
    connection = SimpleNamespace(problem="", poll=lambda: [report])
    failures = []
    Machine(Host("gpu1"), connection, None, failures.append).poll()
    assert failures[0].text == "rank 1 failed: no directory; hint: create it"


def make_controller(monkeypatch, *words):
    made = []
    monkeypatch.setattr(Controller, "run", lambda self: made.append(self))
    entry_point.main(list(words))
    return made[0]


def test_a_setting_in_env_also_holds_for_the_command_itself(monkeypatch):
    """Otherwise it would replace these keys, and give a machine up after the default time."""
    added = ["--env=GRADSUM_KEYS=/keys", "--env=GRADSUM_STALL_TIMEOUT=7200"]
    settings = make_controller(monkeypatch, "run", "--hosts=a", *added, "train.py")._settings
    assert (settings.keys, settings.stall_timeout) == ("/keys", 7200)


@pytest.mark.parametrize(
    ("code", "is_lost", "is_needed"),
    [(0, False, False), (1, False, False), (3, False, True), (4, True, True)],
    ids=["finished", "failed", "cut off", "lost"],
)
def test_only_a_machine_that_knows_the_jobs_end_gives_up_the_silent_ones(
    monkeypatch, code, is_lost, is_needed
):
    controller = make_controller(monkeypatch, "launch", "--hosts=a,b", "train.py")
    ended = Machine(Host("a"), SimpleNamespace(heard=300.0), None, None)
    ended.code = code
    ended.is_lost = is_lost
    silent = Machine(Host("b"), SimpleNamespace(heard=0.0), None, None)
    controller._trainers = [ended, silent]
    controller._silent = {silent}
    assert controller._may_be_needed(silent) == is_needed


@pytest.mark.parametrize(
    ("digests", "refused"),
    [(["", ""], []), (["1", "1"], []), (["", "1"], ["a"]), (["1", "2"], ["b"])],
)
def test_settings_that_only_other_machines_have_are_compared(
    monkeypatch, tmp_path, digests, refused
):
    monkeypatch.chdir(tmp_path)
    targets = make_controller(monkeypatch, "run", "--hosts=a,b", "train.py")._job.targets
    machines = [
        SimpleNamespace(host=Host(name), facts=SimpleNamespace(digests=("script", digest)))
        for name, digest in zip("ab", digests, strict=True)
    ]
    assert [name for name, _ in compare_targets(machines, targets)] == refused


def test_a_link_local_address_of_ssh_yields_to_another_of_its_interface(monkeypatch):
    interfaces = [Interface("eth0", "10.0.0.2"), Interface("eth1", "10.1.0.2")]
    monkeypatch.setattr(inspection, "list_interfaces", lambda family: interfaces)
    monkeypatch.setenv("SSH_CONNECTION", "fe80::1%eth1 40000 fe80::2%eth1 22")
    assert inspection.inspect_machine(Inspect("", (), "", 1.0)).address == "10.1.0.2"


def test_a_separate_coordinator_needs_the_users_keys_before_any_machine_starts(tmp_path):
    (tmp_path / "train.py").touch()
    generate(tmp_path / "keys")
    address = f"127.0.0.1:{find_lasting_port()}"
    with closing(Processes(tmp_path, GRADSUM_CONNECT_TIMEOUT=str(LIMIT))) as processes:
        processes.logs_to_files = True
        service = processes.gradsum("coordinator", "--keys", "keys", "--bind", address)
        until(lambda: "ready" in service.out, LIMIT, lambda: service.tail)
        words = ["--hosts", "localhost:1", "--coordinator", address, "train.py"]
        controller = processes.gradsum("run", *words)
        assert controller.wait() == 2, controller.tail
        service.stop()
    assert "pass its keys with --keys DIR" in controller.err


def test_one_machine_that_has_seen_the_leader_finish_is_enough(monkeypatch):
    controller = make_controller(monkeypatch, "launch", "--hosts=a,b", "train.py")
    controller._trainers = [SimpleNamespace(code=0, is_leaderless=True)]
    assert not controller._has_leader
    controller._trainers.append(SimpleNamespace(code=0, is_leaderless=False))
    assert controller._has_leader
