"""Table servers in the commands: coordinator, status, top, doctor and launch."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gradsum.deploy.cli.entry_point import main
from gradsum.deploy.inspect import doctor
from gradsum.deploy.inspect.status import describe
from gradsum.deploy.service.queries import ask, query_coordinator
from gradsum.deploy.service.table_restarts import TableRestarts
from gradsum.deploy.terminal_text import columns, join_printable
from gradsum.proto.address import parse_address
from gradsum.proto.control import ListTableServers, TableServerNoted, TableServers
from gradsum.proto.transport.keys import generate, keys_of
from gradsum.proto.transport.sockets import CONTROL_LIMIT, connect_dealer, new_context
from gradsum.scheduler.coordinator.monitoring import CoordinatorMonitoring, JobView
from gradsum.scheduler.coordinator.table_directory import TableDirectory
from gradsum.settings.table import Settings
from tests.deploy.statuses import Meter, member, status, text
from tests.deploy.stub_launchers import StubLaunchers
from tests.scheduler.driver import CoreDriver
from tests.scheduler.peer import Peer
from tests.scheduler.table_reports import MIB, entries, report
from tests.support import service_unit
from tests.support.held_port import held_port
from tests.support.polling import until
from tests.support.processes import LIMIT, Process, Processes


def test_status_lists_table_servers_and_their_tables() -> None:
    idle = CoreDriver(2, 1).core.status() | {"release": "1.0", "worker_release": "1.0"}
    plain = list(describe(idle))
    assert list(describe(idle | {"table_servers": []})) == plain
    servers = entries(report(0), report(1, tables={"ann/items": 2 * MIB, "bo/\x1b[2J\n": 5}))
    lines = join_printable(describe(idle | {"table_servers": servers})).splitlines()
    assert lines[len(plain) - 3 : -4] == [  # the releases come last
        "",
        "table server    host  pid  tables  memory           rows fetched  rows updated  heard s",
        "127.0.0.1:7710  cpu0  40   1       1 MiB of 64 MiB  100           50            0.5",
        "127.0.0.1:7711  cpu1  41   2       2 MiB of 64 MiB  200           100           0.5",
        "",
        "table      servers  size",
        "ann/items  2        3 MiB",
        "bo/?[2J?   1        5 B",
    ]


def test_top_shows_the_rates_of_table_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not any("TABLE" in line for line in text(Meter(), status(member(0)), 0.0))
    directory = TableDirectory(9.0)
    monitoring = CoordinatorMonitoring(None, JobView(CoreDriver().core), directory)
    later = entries(report(0, counters=report(40).counters)) + entries(report(1), age=8.0)
    for now, servers in ((1.0, entries(report(0))), (3.0, later)):
        monkeypatch.setattr(time, "monotonic", lambda now=now: now)
        monkeypatch.setattr(directory, "status", lambda *_, servers=servers, **__: servers)
        monitoring._sample()
    reply = status(member(0), table_servers=monitoring._status()["table_servers"])
    lines = text(Meter(), reply, 3.0, width=100)
    assert [" ".join(line.split()) for line in lines[-3:]] == [
        "TABLE SERVER TABLES MEMORY FETCHED/s UPDATED/s IN/s OUT/s STATE",
        "127.0.0.1:7711 1 2.00M/64.0M - - - - silent for 8 s",
        "127.0.0.1:7710 1 1.00M/64.0M 2,000 1,000 13.7K 17.6K running",
    ]


def test_top_shares_a_small_terminal_between_workers_and_table_servers() -> None:
    job = status(*map(member, range(30)), table_servers=entries(*map(report, range(30))))
    lines = text(Meter(), job, 0.0, width=50, height=24)
    assert len(lines) == 24
    assert max(map(columns, lines)) <= 50
    assert "and 20 more workers" in lines
    assert lines[-1] == "and 27 more table servers"


def test_doctor_connects_to_table_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        good, bad = (f"127.0.0.1:{each.getsockname()[1]}" for each in (listener, closed))
        servers = entries(report(0, address=good), report(1, address=bad))
        reply = CoreDriver(2, 1).core.status() | {"table_servers": servers}
        monkeypatch.setattr(doctor, "ask", lambda *_: reply)
        settings = Settings(coordinator=good, table_servers=3)
        *_, first, second, count = doctor._service(doctor.CheckContext(settings, 5.0))
    assert first[:2] == (f"table server {good}", "ok")
    assert second[:2] == (f"table server {bad}", "fail")
    assert count[:3] == ("table servers", "warn", "2 of 3 are registered")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("table-server", "required settings are not set: coordinator"),
        ("launch --standalone --table-servers 257 -m x", "an integer from 0 to 256"),
        ("launch --standalone --table-servers 2 --port-range 7710-7713 -m x", "3 processes need 6"),
    ],
)
@pytest.mark.long
def test_invalid_options(processes: Processes, words: str, said: str) -> None:
    code, _, err = processes.gradsum(*words.split()).finish()
    assert code == 2
    assert said in err


@pytest.mark.parametrize(("code", "restarts"), [(-9, 100), (0, 100), (6, 100), (1, 3), (2, 3)])
def test_restarts_are_bounded_for_each_server(code: int, restarts: int) -> None:
    limits = TableRestarts()
    for label in ("table0", "table1"):
        child: Any = SimpleNamespace(label=label, process=SimpleNamespace(returncode=code))
        assert [limits.allow(child) for _ in range(restarts + 1)] == [True] * restarts + [False]


# the coordinator's process, with sockets of the test as table servers


def start_coordinator(processes: Processes, *options: str) -> tuple[str, Process]:
    words = ("coordinator", "--bind", "127.0.0.1:0", "--workers", "1", "--servers", "1")
    process = processes.gradsum(*words, *options)
    assert process.stdout is not None
    return process.stdout.readline().split()[3], process


@pytest.fixture
def connect() -> Iterator[Callable[..., Peer]]:
    context = new_context()
    yield lambda address, keys=None: Peer(
        connect_dealer(context, parse_address(address), max_message=CONTROL_LIMIT, keys=keys)
    )
    context.destroy(linger=0)


def registered(address: str, keys: Any = None) -> list[str]:
    reply = query_coordinator(address, ListTableServers(1), TableServers, LIMIT, keys)
    return [server.id for server in reply.servers]


@pytest.mark.parametrize("options", [(), pytest.param(("--jobs", "2"), marks=pytest.mark.long)])
def test_the_coordinator_shows_a_table_server_while_it_is_connected(
    processes: Processes, connect: Any, options: tuple[str, ...]
) -> None:
    generate(processes.folder / "keys")
    settings = Settings(keys=str(processes.folder / "keys"))
    server, worker, admin = (keys_of(settings, role) for role in ("server", "worker", "admin"))
    address, process = start_coordinator(
        processes, "--keys", "keys", "--http", "127.0.0.1:0", *options
    )
    assert process.stdout is not None
    root = process.stdout.readline().split()[2]
    assert ask(address, LIMIT, admin)["table_servers"] == ()
    intruder, peer = connect(address, worker), connect(address, server)
    intruder.send(report(1))
    intruder.send(ListTableServers(1))
    assert intruder.want(TableServers).servers == ()
    peer.send(report(0))
    assert peer.want(TableServerNoted).id == "id0"
    assert registered(address, worker) == ["id0"]
    assert ask(address, LIMIT, admin)["table_servers"][0]["tables"] == {"ann/items": MIB}

    def get(path: str) -> str:
        with urllib.request.urlopen(root + path, timeout=LIMIT) as answer:
            return answer.read().decode()

    assert f'gradsum_table_bytes{{table="ann/items"}} {MIB}\n' in get("metrics")
    for path in ("status.json", "live.json"):
        assert json.loads(get(path))["table_servers"][0]["counters"] == report(0).counters
    peer.socket.close(0)
    until(lambda: not registered(address, admin), limit=5.0, what="the removal")
    process.terminate()
    code, _, err = process.finish()
    assert code == 0
    assert "(cpu0:pid 40) was removed: its connection was closed" in err


@pytest.mark.long
def test_an_idle_coordinator_wakes_up_to_expire_a_lease(processes: Processes, connect: Any) -> None:
    liveness = ("--heartbeat", "0.1", "--suspect", "0.2", "--lease", "0.3")
    address, process = start_coordinator(processes, *liveness)
    peer = connect(address)
    peer.send(report(0))
    assert process.stderr is not None
    assert any("it sent no report for 0.3 s" in line for line in process.stderr)
    assert registered(address) == []


@pytest.mark.long
def test_a_table_server_does_not_keep_a_once_coordinator_alive(
    processes: Processes, connect: Any
) -> None:
    address, coordinator = start_coordinator(processes, "--once", "--lease", "300")
    peer = connect(address)
    peer.send(report(0))
    peer.want(TableServerNoted)
    processes.gradsum("server", "--coordinator", address, "--once")
    script = str(Path(__file__).with_name("member.py"))
    job = processes.gradsum("launch", "--coordinator", address, "--", "python", script)
    assert job.finish()[0] == 0
    assert coordinator.finish()[0] == 0


# the launcher, with stub daemons

UNTIL_END = "import os, time\nwhile not os.path.exists('end'): time.sleep(0.01)"


@pytest.fixture
def stubs(tmp_path: Path) -> Iterator[StubLaunchers]:
    stubs = StubLaunchers(tmp_path)
    yield stubs
    stubs.close()


def test_the_launcher_replaces_a_killed_table_server(stubs: StubLaunchers) -> None:
    process = stubs.python(UNTIL_END, servers=1, STUB_TABLES="2")

    def running() -> set[int]:
        return set(stubs.find_pids("table-server --coordinator 127.0.0.1:1234"))

    until(lambda: len(running()) == 2, limit=60.0, what="two table servers")
    victim = running().pop()
    os.kill(victim, signal.SIGKILL)
    until(lambda: len(running() - {victim}) == 2, limit=60.0, what="the replacement")
    (stubs.folder / "end").touch()
    code, _, err = process.finish()
    assert code == 0
    assert f"(pid {victim}) was killed by SIGKILL" in err
    assert err.count("starting it again") == 1
    assert not running()


@pytest.mark.long
def test_a_table_server_that_cannot_start_does_not_fail_the_job(stubs: StubLaunchers) -> None:
    process = stubs.python(UNTIL_END, servers=1, STUB_TABLES="1", STUB_TABLE_SERVER="busy")
    assert process.stderr is not None
    notes = (line for line in process.stderr if "table server 0 (pid" in line)
    outcomes = [next(notes).rpartition("; ")[2].strip() for _ in range(4)]
    assert outcomes[:3] == ["starting it again"] * 3
    assert outcomes[3] == "restarted too often, so the job continues without it"
    (stubs.folder / "end").touch()
    assert process.finish()[0] == 0


@pytest.mark.long
def test_a_table_server_does_not_stand_in_for_the_last_server(stubs: StubLaunchers) -> None:
    (stubs.folder / "crash").touch()
    process = stubs.python(UNTIL_END, servers=1, STUB_TABLES="1", STUB_SERVER="crash")
    assert process.finish()[0] == 137


# real table servers

WAIT_FOR_SERVERS = """
import os, time
from gradsum.deploy.service.queries import ask
end, wanted = time.monotonic() + 60, int(os.environ["GRADSUM_TABLE_SERVERS"])
while len(found := ask(os.environ["GRADSUM_COORDINATOR"], 30)["table_servers"]) < wanted:
    assert time.monotonic() < end
    time.sleep(0.05)
print(len(found))
"""


@pytest.mark.long
def test_launch_starts_table_servers_and_tells_the_workers(processes: Processes) -> None:
    words = ("launch", "--standalone", "--table-servers", "2", "--", sys.executable, "-c")
    assert processes.gradsum(*words, WAIT_FOR_SERVERS).finish() == (0, "[w0] 2\n", "")
    assert not processes.find_pids()


@pytest.mark.long
def test_the_units_table_server_registers_again_after_a_coordinator_restart(
    processes: Processes, capsys: pytest.CaptureFixture[str]
) -> None:
    keys = processes.folder / "keys"
    generate(keys)
    admin = keys_of(Settings(keys=str(keys)), "admin")
    with held_port() as port:
        address = f"127.0.0.1:{port}"
        env = service_unit.environment(address, keys)
        words = service_unit.command("gradsum-table-server@.service", env, processes.folder)
        server = processes.spawn([*words, "--memory", "64M"], **env)
        for _ in range(2):
            _, coordinator = start_coordinator(processes, "--bind", address, "--keys", "keys")
            until(lambda: registered(address, admin), limit=30.0, what="the registration")
            assert main(["status", "--json", "--coordinator", address, "--keys", str(keys)]) == 0
            (entry,) = json.loads(capsys.readouterr().out)["table_servers"]
            assert (entry["memory"], entry["used"]) == (64 * MIB, 0)
            coordinator.terminate()
            assert coordinator.finish()[0] == 0
    server.terminate()
    code, out, _ = server.finish()
    assert (code, out) == (0, f"table server ready on {entry['address']}\n")
