"""The systemd units: by the checks of systemd, and the daemons' system calls by its lists."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import psutil
import pytest

from gradsum.proto.transport.keys import generate
from tests.support import service_unit
from tests.support.held_port import held_port
from tests.support.notify_socket import NotifySocket
from tests.support.processes import Processes

pytestmark = pytest.mark.deploy

UNITS = ("gradsum-coordinator.service", "gradsum-server@.service")


def analyze(*words: str) -> str:
    done = subprocess.run(
        ["systemd-analyze", *words],
        text=True,
        timeout=60.0,
        check=False,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.fixture
def units(tmp_path: Path) -> list[str]:
    """The units, with a program that exists here."""
    made = []
    for name in UNITS:
        text = (service_unit.FOLDER / name).read_text().replace(service_unit.PROGRAM, "/bin/true")
        (tmp_path / name).write_text(text)
        made.append(str(tmp_path / name))
    return made


def test_the_units_are_valid(units: list[str]) -> None:
    assert analyze("verify", "--man=no", *units) == ""


def test_the_unit_for_spot_machines_is_valid(tmp_path: Path) -> None:
    unit = tmp_path / "gradsum-spot@.service"
    text = (service_unit.FOLDER / unit.name).read_text()
    unit.write_text(text.replace("/opt/train/bin/gradsum", "/bin/true"))
    assert analyze("verify", "--man=no", str(unit)) == ""


def test_the_units_are_hardened(units: list[str]) -> None:
    for unit in units:
        said = analyze("security", "--offline=yes", unit)
        exposure = re.search(r"exposure level for \S+: ([\d.]+)", said)
        assert exposure, said
        assert float(exposure[1]) < 2.0, said


def members(group: str) -> set[str]:
    """System calls of a group, such as @file-system."""
    lines = [line.strip() for line in analyze("syscall-filter", group).splitlines()[1:]]
    calls = {line for line in lines if line and line[0] not in "#@"}
    return calls.union(*(members(line) for line in lines if line.startswith("@")))


@pytest.mark.parametrize("name", UNITS)
def test_the_daemons_make_allowed_system_calls_only(name: str, tmp_path: Path) -> None:
    allow, deny = service_unit.values(name, "SystemCallFilter")
    allowed = members(allow) - members(deny.removeprefix("~"))
    generate(tmp_path / "keys")
    (tmp_path / "state/gradsum").mkdir(parents=True)
    processes, manager = Processes(tmp_path), NotifySocket(tmp_path / "notify")
    trace = tmp_path / "trace"
    try:
        with held_port() as port:
            env = service_unit.environment(f"127.0.0.1:{port}", tmp_path / "keys")
            env["NOTIFY_SOCKET"] = manager.name
            words = service_unit.command(name, env, tmp_path / "state")
            process = processes.spawn(["strace", "-f", "-o", str(trace), *words], **env)
            manager.wait_for("READY=1")
            (daemon,) = psutil.Process(process.pid).children()
            daemon.terminate()
            assert process.finish()[0] == 0
    finally:
        processes.close()
        manager.close()
    made = set(re.findall(r"^\d+ +(\w+)\(", trace.read_text(), re.MULTILINE))
    assert {"socket", "epoll_wait"} <= made
    assert made - allowed == set()
