"""Reports of table servers, and the status entries that a coordinator makes of them."""

from __future__ import annotations

from typing import Any

from gradsum.proto.control import TableServerReport
from gradsum.proto.limits import PROTOCOL
from gradsum.scheduler.coordinator.members.events import Received
from gradsum.scheduler.coordinator.table_directory import TableDirectory

MIB = 1 << 20


def report(number: int, **changes: Any) -> TableServerReport:
    """Return the report of a server with one table, with other values for each number."""
    times = number + 1
    counters = {"rows_fetched": 100, "rows_updated": 50, "bytes_received": 700, "bytes_sent": 900}
    return TableServerReport(
        id=f"id{number}",
        address=f"127.0.0.1:{7710 + number}",
        host=f"cpu{number}",
        pid=40 + number,
        memory=64 * MIB,
        used=times * MIB,
        available=512 * MIB,
        tables={"ann/items": times * MIB},
        counters={name: times * value for name, value in counters.items()},
        protocol=PROTOCOL,
    )._replace(**changes)


def entries(*reports: TableServerReport, age: float = 0.5) -> list[dict[str, Any]]:
    """Return the ``table_servers`` of a status, ``age`` seconds after these reports."""
    directory = TableDirectory(10.0)
    for each in reports:
        directory.step(Received(each.id.encode(), each), 0.0)
    return directory.status(age)
