"""What ``gradsum doctor`` says of the kernel's TCP settings, from given files and statuses."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest

from gradsum.deploy.inspect import doctor, tcp_advice
from gradsum.deploy.inspect.tcp_advice import Route
from gradsum.proto.address import Address
from gradsum.settings.table import Settings
from gradsum.system import tcp_limits

MIB = 1 << 20
USUAL = (4 * MIB, 6 * MIB, False)  # a window of 3 MiB, or 503 Mbit/s at 50 ms


@pytest.fixture
def sysctls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "tcp_wmem").write_text(f"4096\t16384\t{4 * MIB}\n")
    (tmp_path / "tcp_rmem").write_text(f"4096\t131072\t{6 * MIB}\n")
    (tmp_path / "tcp_slow_start_after_idle").write_text("1\n")
    monkeypatch.setattr(tcp_limits, "SYSCTLS", tmp_path)
    return tmp_path


def make_status(worker: Any = (), server: Any = (), host: str = "node2", step: float = 1.0) -> Any:
    """Return the status of a job with one worker and one server, and these changed counters."""
    info = {"tcp": USUAL, "trip": 0.05, "uplink": 60e6, "tcp_connections": 1} | dict(worker)
    served = {"tcp": USUAL} | dict(server)
    return {
        "job": "a",
        "members": [{"rank": 0, "host": "node1", "step_time": step, "info": info}],
        "servers": [{"index": 0, "host": host, "address": f"tcp://{host}:1", "info": served}],
    }


def test_limits_are_read_from_the_kernel(sysctls: Path) -> None:
    assert tcp_limits.read_limits() == (4 * MIB, 6 * MIB, True)
    (sysctls / "tcp_slow_start_after_idle").unlink()
    assert tcp_limits.read_limits() == USUAL
    (sysctls / "tcp_wmem").write_text("")
    assert tcp_limits.read_limits() is None


def test_heartbeats_follow_a_changed_limit(sysctls: Path) -> None:
    assert tcp_limits.describe_limits() == {"tcp": (4 * MIB, 6 * MIB, True)}
    (sysctls / "tcp_slow_start_after_idle").write_text("0\n")
    assert tcp_limits.describe_limits() == {"tcp": USUAL}


def test_a_job_at_its_ceiling_gets_both_remedies() -> None:
    assert list(tcp_advice.check_job(make_status())) == [
        (
            "tcp buffers of job a",
            "the buffers of worker 0 on node1 (tcp_wmem 4 MiB, peers' tcp_rmem 6 MiB) allow about "
            "503 Mbit/s over 1 connection with a round trip of 50 ms; it sends 480 Mbit/s, so they "
            "are the limit (for 1 of 1 members)",
            'run sysctl -w net.ipv4.tcp_wmem="4096 16384 16777216" '
            'net.ipv4.tcp_rmem="4096 131072 33554432" on all machines, '
            "or set connections = 4 on workers and relays",
        )
    ]


@pytest.mark.parametrize(
    "worker", [{"uplink": 20e6}, {"tcp_connections": 4}, {"trip": 0.002}, {"uplink": 500e6}]
)
def test_another_limit_is_not_blamed_on_the_buffers(worker: Any) -> None:
    assert [each.remedy for each in tcp_advice.check_job(make_status(worker))] == [""]


def test_only_the_buffer_that_is_too_small_is_raised() -> None:
    (found,) = tcp_advice.check_job(make_status({"tcp": (64 * MIB, 64 * MIB, False)}))
    assert "tcp_rmem" in found.remedy and "tcp_wmem" not in found.remedy


def test_the_sums_of_a_server_have_a_ceiling_too() -> None:
    status = make_status({"uplink": 10e6}, {"trip": 0.05, "uplink": 60e6})
    (found,) = tcp_advice.check_job(status)
    assert "server 0 on node2" in found.text and found.text.endswith("(for 1 of 2 members)")


@pytest.mark.parametrize("name", ["trip", "tcp", "uplink", "tcp_connections"])
@pytest.mark.parametrize("value", [None, 0, -1, "7", float("nan"), (1, 2), (0, 0, True)])
def test_nothing_is_said_without_a_usable_measurement(name: str, value: Any) -> None:
    assert list(tcp_advice.check_job(make_status({name: value}))) == []


def test_loopback_has_no_ceiling() -> None:
    assert list(tcp_advice.check_job(make_status(host="127.0.0.1"))) == []


@pytest.mark.parametrize(
    ("trip", "step", "delay"), [(0.05, 1.0, "384 ms"), (0.05, 0.1, ""), (0.002, 1.0, "")]
)
def test_slow_start_matters_after_pauses_at_a_distance(
    trip: float, step: float, delay: str
) -> None:
    status = make_status({"tcp": (4 * MIB, 6 * MIB, True), "trip": trip}, step=step)
    found = list(tcp_advice.check_job(status))[1:]
    assert [delay in each.text and "after_idle=0" in each.remedy for each in found] == (
        [True] if delay else []
    )


@pytest.mark.parametrize(
    ("trip", "speed", "connections", "levels", "words"),
    [
        (0.0002, 1.25e9, 1, ["ok"], "round trip of 0.2 ms"),
        (0.05, 0.0, 1, ["warn", "warn"], "less than a link of 1,000 Mbit/s"),
        (0.05, 0.0, 2, ["ok", "warn"], "1,007 Mbit/s over 2 connections"),
        (0.05, 1.25e9, 2, ["warn", "warn"], "less than its interface of 10,000 Mbit/s"),
    ],
)
@pytest.mark.usefixtures("sysctls")
def test_without_a_job_the_measured_round_trip_counts(
    trip: float,
    speed: float,
    connections: int,
    levels: list[str],
    words: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(doctor, "_literal", lambda host: host)
    monkeypatch.setattr(tcp_advice, "measure_route", lambda where, _: Route(where, trip, speed))
    context = doctor.CheckContext(Settings(connections=connections), 1.0)
    idle = {"job": None, "servers": []}
    found = list(doctor._tcp([idle], {}, "node0:7700", context))
    assert [each.level for each in found] == levels
    assert found[0].name == "tcp buffers" and words in found[0].text
    assert list(doctor._tcp([idle], {}, "127.0.0.1:7700", context)) == []


@pytest.mark.usefixtures("sysctls")
def test_servers_are_timed_rather_than_the_coordinator(monkeypatch: pytest.MonkeyPatch) -> None:
    trips = {"node0": 0.2, "node2": 0.05}
    monkeypatch.setattr(doctor, "_literal", lambda host: host)
    monkeypatch.setattr(tcp_advice, "measure_route", lambda to, _: Route(to, trips[to.host], 0.0))
    status = make_status(server={"tcp": (4 * MIB, 2 * MIB, False)})
    own, *_ = doctor._tcp([status], {}, "node0:7700", doctor.CheckContext(Settings(), 1.0))
    assert "tcp_rmem 2 MiB" in own.text and "round trip of 50 ms" in own.text


def test_a_route_is_measured_by_connecting() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        route = tcp_advice.measure_route(Address(*listener.getsockname()), 30.0)
        assert route is not None and 0 < route.trip < 30.0
        assert tcp_advice.measure_route(Address(*closed.getsockname()), 30.0) is None
