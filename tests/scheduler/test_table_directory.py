"""The coordinator's directory of table servers: registration, removal, limits, keys and metrics."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto.control import (
    CONTROL,
    ListTableServers,
    Refusal,
    StatusReply,
    TableServerNoted,
    TableServerReport,
    TableServers,
)
from gradsum.proto.limits import MAX_CONTROL, MAX_INT
from gradsum.scheduler.coordinator.members.admission import require_role
from gradsum.scheduler.coordinator.members.events import Disconnected, Log, Received, Send, Tick
from gradsum.scheduler.coordinator.table_directory import (
    COUNTERS,
    MAX_TABLES,
    MAX_TEXT,
    TableDirectory,
)
from gradsum.settings.table import MAX_TABLE_SERVERS

from .driver import CoreDriver
from .metrics import scrape
from .table_reports import MIB, entries, report

FIRST = "table server 127.0.0.1:7710 (cpu0:pid 40)"


@pytest.fixture
def directory() -> TableDirectory:
    """A directory with a lease of 10 s, to which server 0 has reported on b"a" at time 0."""
    found = TableDirectory(10.0)
    assert found.step(Received(b"a", report(0)), 0.0) == [
        Log("info", f"{FIRST} has registered"),
        Send(b"a", TableServerNoted("id0")),
    ]
    return found


def listed(directory: TableDirectory) -> tuple[TableServerReport, ...]:
    ((peer, reply),) = directory.step(Received(b"asker", ListTableServers(7)), 0.0)
    assert (peer, reply.req) == (b"asker", 7)
    return CONTROL.decode(CONTROL.encode(reply)).servers


def test_the_list_has_the_last_reports_without_tables(directory: TableDirectory) -> None:
    directory.step(Received(b"b", report(1)), 1.0)
    answer = directory.step(Received(b"a", report(0, used=5)), 2.0)
    assert answer == [Send(b"a", TableServerNoted("id0"))]
    brief: dict[str, Any] = {"tables": {}, "counters": {}}
    assert listed(directory) == (report(0, used=5, **brief), report(1, **brief))
    assert directory.status(2.5)[1] == report(1)._asdict() | {"table_count": 1, "age": 1.5}


def test_a_closed_connection_removes_its_server(directory: TableDirectory) -> None:
    assert directory.step(Disconnected(b"another"), 1.0) == []
    (line,) = directory.step(Disconnected(b"a"), 1.0)
    assert line.level == "warning"
    assert line.text.startswith(f"{FIRST} was removed: its connection was closed")
    assert (listed(directory), directory.next_deadline()) == ((), None)


def test_an_expired_lease_removes_a_server_until_it_reports(directory: TableDirectory) -> None:
    directory.step(Received(b"b", report(1)), 4.0)
    assert directory.next_deadline() == 10.0
    assert directory.step(Tick(), 9.9) == []
    (line,) = directory.step(Tick(), 10.0)
    assert line.text.startswith(f"{FIRST} was removed: it sent no report for 10 s")
    assert directory.next_deadline() == 14.0
    directory.step(Received(b"a", report(0)), 11.0)
    assert [server.id for server in listed(directory)] == ["id1", "id0"]


def test_a_server_that_has_reconnected_outlives_its_old_connection(
    directory: TableDirectory,
) -> None:
    directory.step(Received(b"b", report(0)), 1.0)
    assert directory.step(Disconnected(b"a"), 2.0) == []
    assert [server.id for server in listed(directory)] == ["id0"]


def test_a_connection_registers_one_server(directory: TableDirectory) -> None:
    directory.step(Received(b"a", report(1)), 1.0)
    assert [server.id for server in listed(directory)] == ["id1"]


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"id": ""}, "the id of"),
        ({"host": "x" * 256}, "the host of"),
        ({"host": "cpu\x1b[2J"}, "the host of"),
        ({"address": "nowhere"}, "is not HOST:PORT"),
        ({"used": -1}, "negative"),
        ({"tables": {"a/b": -1}}, "negative"),
    ],
)
def test_an_invalid_report_is_refused(
    directory: TableDirectory, changes: dict[str, Any], said: str
) -> None:
    line, (peer, refusal) = directory.step(Received(b"b", report(1, **changes)), 1.0)
    assert (peer, type(refusal)) == (b"b", Refusal)
    assert said in refusal.message
    assert line.text.isprintable()
    assert len(listed(directory)) == 1


def test_a_full_directory_refuses_more_and_its_replies_fit_a_message() -> None:
    directory = TableDirectory(10.0)
    largest = report(
        0,
        address="h" * (MAX_TEXT["address"] - 2) + ":1",
        host="h" * MAX_TEXT["host"],
        tables={f"{index:0200}": MAX_INT for index in range(30)},
        counters=dict.fromkeys((*COUNTERS, "x" * 5000), MAX_INT),
        **dict.fromkeys(("pid", "memory", "used", "available"), MAX_INT),
    )
    for number in range(MAX_TABLE_SERVERS + 1):
        name = f"{number:0{MAX_TEXT['id']}}"
        *_, (_, answer) = directory.step(Received(name.encode(), largest._replace(id=name)), 0.0)
        assert isinstance(answer, TableServerNoted if number < MAX_TABLE_SERVERS else Refusal)
    assert len(CONTROL.encode(TableServers(1, listed(directory)))) < MAX_CONTROL // 4
    status = StatusReply(1, {"table_servers": directory.status(0.0)})
    assert len(CONTROL.encode(status)) < MAX_CONTROL // 3


def test_the_largest_tables_are_kept(directory: TableDirectory) -> None:
    tables = {f"{size:0100}": size for size in range(2000)}
    directory.step(Received(b"a", report(0, tables=tables)), 0.0)
    ((brief,), (complete,)) = directory.status(0.0), directory.status(0.0, complete=True)
    assert list(complete["tables"].values()) == list(range(1999, 1999 - MAX_TABLES, -1))
    assert list(brief["tables"].values()) == list(range(1999, 1999 - 585, -1))
    assert brief["table_count"] == 2000


@pytest.mark.parametrize("several", [False, True])
@pytest.mark.parametrize("role", ["coordinator", "server", "worker", "admin"])
def test_servers_report_and_workers_and_admins_list(role: str, several: bool) -> None:
    for message, roles in ((report(0), ["server"]), (ListTableServers(1), ["worker", "admin"])):
        if role in roles:
            require_role(role, message, several=several)
        else:
            with pytest.raises(ProtocolError, match=f"requires the {roles[0]} key"):
                require_role(role, message, several=several)


def table_metrics(*reports: TableServerReport) -> dict[tuple[str, ...], float]:
    found = scrape(CoreDriver(2, 1).core.status() | {"table_servers": entries(*reports)})
    return {key: value for key, value in found.items() if key[0].startswith("gradsum_table")}


def test_metrics() -> None:
    name = 'a "job"\n\\/users'
    found = table_metrics(report(0), report(1, tables={"ann/items": 2 * MIB, name: 5}))
    assert found["gradsum_table_servers",] == 2
    assert found["gradsum_table_bytes", "table=ann/items"] == 3 * MIB
    assert found["gradsum_table_bytes", f"table={name}"] == 5
    second = {key[0]: value for key, value in found.items() if "address=127.0.0.1:7711" in key}
    assert second == {
        "gradsum_table_server_memory_limit_bytes": 64 * MIB,
        "gradsum_table_server_memory_used_bytes": 2 * MIB,
        "gradsum_table_server_fetched_rows_total": 200,
        "gradsum_table_server_updated_rows_total": 100,
        "gradsum_table_server_received_bytes_total": 1400,
        "gradsum_table_server_sent_bytes_total": 1800,
    }


def test_no_metrics_without_table_servers() -> None:
    assert table_metrics() == {}


def test_a_replacement_at_the_same_address_takes_over_the_series() -> None:
    replacement = report(1, address=report(0).address)
    assert table_metrics(report(0), replacement) == table_metrics(replacement)
