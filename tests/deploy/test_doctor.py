"""``gradsum doctor``: each check sees what it should, and says what to do."""

from __future__ import annotations

import importlib.metadata
import json
import os
import resource
from typing import Any

import pytest

from gradsum.config import load
from gradsum.deploy.inspect import doctor
from gradsum.deploy.inspect.doctor import FAIL, OK, WARN, CheckContext, Finding
from gradsum.proto import kernels
from gradsum.settings.table import Settings
from gradsum.system import machine_limits


def look(settings: Settings | None = None, timeout: float = 1.0) -> CheckContext:
    return CheckContext(settings or Settings(), timeout)


def by_name(found: list[Finding]) -> dict[str, Finding]:
    return {finding.name: finding for finding in found}


def test_this_machine_passes() -> None:
    found = by_name(doctor.examine(look()))
    assert {
        "python",
        "torch",
        "pyzmq",
        "libzmq",
        "numpy",
        "cores",
        "memory",
        "open files",
        "shared memory",
        "listen",
        "coordinator",
    } <= set(found)
    assert [f for f in found.values() if f.level == FAIL] == []


def test_settings_are_shown_with_origin(capsys: pytest.CaptureFixture[str]) -> None:
    settings = load({"lease": "20"}, {"GRADSUM_STALL_TIMEOUT": "60"})
    assert doctor.run(settings, 1.0, as_json=True) == 0
    rows = {row["name"]: row for row in json.loads(capsys.readouterr().out)["settings"]}
    assert (rows["lease"]["value"], rows["lease"]["origin"]) == (20.0, "flag --lease")
    assert (rows["stall_timeout"]["value"], rows["stall_timeout"]["origin"]) == (
        60.0,
        "GRADSUM_STALL_TIMEOUT",
    )
    timeouts = {n for n in rows if n.endswith("timeout")}
    assert len(timeouts) == 6


def test_text_names_settings_and_findings(capsys: pytest.CaptureFixture[str]) -> None:
    assert doctor.run(load({}, {"GRADSUM_LEASES": "3"}), 1.0, as_json=False) == 0
    text = capsys.readouterr().out
    assert "warn  variables: GRADSUM_LEASES has no effect on gradsum" in text
    assert "hint: did you mean GRADSUM_LEASE?" in text
    assert "stall_timeout" in text


@pytest.mark.parametrize(("is_terminal", "times"), [(True, 2), (False, 1)])
def test_a_terminal_shows_problems_again_below_the_settings(
    is_terminal, times, capsys, monkeypatch
):
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    doctor.run(load({}, {"GRADSUM_LEASES": "3"}), 1.0, as_json=False)
    text = capsys.readouterr().out
    assert text.count("hint: did you mean GRADSUM_LEASE?") == times
    assert text.count(" python: ") == 1


def test_the_kernels_in_use_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    if kernels.native is not None:
        found = by_name(doctor.examine(look()))["kernels"]
        assert (found.level, found.text) == (OK, f"C with {kernels.native.INSTRUCTIONS}")
        assert by_name(doctor.examine(look()))["transfers"].level == OK
    monkeypatch.setattr(kernels, "native", None)
    assert by_name(doctor.examine(look()))["transfers"].level == WARN
    monkeypatch.setattr(kernels, "unavailable", "the C extension was not built")
    (found,) = doctor._kernels(look())
    assert found.level == WARN and "numpy" in found.text and "compiler" in found.hint


def test_few_open_files_are_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda what: (256, 4096))
    (finding,) = doctor._files(look())
    assert (finding.level, "256" in finding.text, "ulimit -n" in finding.hint) == (WARN, True, True)


def test_a_job_that_is_too_large_for_the_open_files_is_a_failure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda what: (1024, 4096))
    assert [f.level for f in doctor._files(look(Settings(world_size=2023)))] == [OK]
    found = list(doctor._files(look(Settings(world_size=2024))))
    assert [f.level for f in found] == [OK, FAIL]
    assert "enough for 2023 workers" in found[0].text


def test_a_container_has_what_its_limits_leave(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_limits, "memory", lambda: machine_limits.Memory(2 << 30, 100 << 20))
    monkeypatch.setattr(machine_limits, "cores", lambda: 1.5)
    (memory,), (cores,) = doctor._memory(look()), doctor._cores(look())
    assert (memory.level, "100" in memory.text) == (WARN, True)
    assert cores.text.startswith("1.5 usable of ")


def test_memory_that_cannot_be_shared_is_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    assert [f.level for f in doctor._shared_memory(look())][0] == OK

    def refuse(name: str, flags: int) -> int:
        raise PermissionError(13, "not allowed")

    monkeypatch.setattr(os, "memfd_create", refuse, raising=False)
    first = next(doctor._shared_memory(look()))
    assert (first.level, "TCP" in first.text) == (WARN, True)


def test_an_address_of_another_machine_is_a_failure() -> None:
    found = list(doctor._listening(look(Settings(bind="192.0.2.1"))))
    assert [f.level for f in found] == [OK, FAIL, WARN]
    assert "192.0.2.1" in found[1].text


def test_a_missing_package_is_a_failure_unless_it_is_optional(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def missing(name: str) -> str:
        raise importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(importlib.metadata, "version", missing)
    levels = {f.name: f.level for f in doctor._packages(look())}
    assert (levels["torch"], levels["uvloop"], levels["numpy"]) == (WARN, FAIL, FAIL)


def test_an_unreachable_coordinator_fails_the_run(
    capsys: pytest.CaptureFixture[str], unused_address: str
) -> None:
    address = unused_address
    assert doctor.run(load({"coordinator": address}, {}), 0.3, as_json=True) == 1
    found = {row["name"]: row for row in json.loads(capsys.readouterr().out)["checks"]}
    assert found["coordinator"]["level"] == FAIL
    assert address in found["coordinator"]["text"]
    assert "gradsum coordinator" in found["coordinator"]["hint"]


def test_a_real_coordinator_is_reached_and_says_who_is_missing(coordinator: str) -> None:
    found = by_name(list(doctor._service(look(load({"coordinator": coordinator}, {}), 20.0))))
    assert found["coordinator"].level == OK
    assert found["members"].level == WARN
    assert "1 of 1 servers" in found["members"].text


def server(**changes: Any) -> dict[str, Any]:
    known = {"index": 2, "host": "node2", "address": "tcp://127.0.0.1:1", "age": 0.1}
    return known | {"connected": True} | changes


def test_both_directions_to_a_server_are_looked_at(unused_address: str) -> None:
    closed = server(address=f"tcp://{unused_address}")
    finding = doctor._server(closed, "127.0.0.1:7700", look())
    assert (finding.name, finding.level) == ("server 2", FAIL)
    assert "cannot be reached" in finding.text
    silent = doctor._server(server(age=9.0), "127.0.0.1:7700", look())
    assert (silent.level, "9.0 s ago" in silent.text) == (FAIL, True)
    wrong = doctor._server(server(), "192.0.2.7:7700", look())
    assert (wrong.level, "--advertise" in wrong.hint) == (FAIL, True)


def test_a_server_that_is_reached(coordinator: str) -> None:
    listening = server(address=f"tcp://{coordinator}")
    assert doctor._server(listening, "127.0.0.1:7700", look()).level == OK


def test_a_relay_is_looked_at_from_the_coordinator_only() -> None:
    """No other machine connects to it."""
    found = doctor._relay(server(ranks=(0, 1)), look())
    assert (found.level, found.name) == (OK, "relay 2")
    assert "sums for rank 0-1 on host" in found.text
    lost = doctor._relay(server(ranks=(0, 1), connected=False), look())
    assert lost.level == FAIL
    assert "start gradsum server --relay on host" in lost.hint
