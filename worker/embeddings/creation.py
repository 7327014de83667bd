"""Creates a hosted table on all ranks, and chooses its number of partitions by measurement."""

from __future__ import annotations

import logging
import secrets
import statistics
import time
from collections.abc import Collection, Sequence
from typing import Any, Final

import numpy as np

from gradsum.errors import PeerLost, UsageError
from gradsum.proto.control import TableServerReport
from gradsum.proto.tables import TableSpec
from gradsum.scheduler.plan.table_placement import (
    Server,
    count_bytes,
    place_table,
    search_partitions,
)
from gradsum.worker.calls.agreement import require_equal
from gradsum.worker.embeddings.collective import Work, run_on_root
from gradsum.worker.embeddings.resharding import Placement
from gradsum.worker.embeddings.table import Gradient, Table
from gradsum.worker.interfaces import Session
from gradsum.worker.network.table_connections import TableNetwork

START_HINT: Final = (
    "start them with gradsum launch --standalone --table-servers N, or with gradsum table-server"
)
GRACE_SECONDS = 2.0
"""The wait for servers to register again, or to free the tables of a job that has just ended."""

_PROBE_STEPS: Final = 9  # for each number of partitions, of which the first two are not timed
_log = logging.getLogger("gradsum.worker")


def create_table(
    session: Session, network: TableNetwork, spec: TableSpec, replicas: int, partitions: int | None
) -> Table:
    """Create a table with its initial values. All ranks must pass the same arguments."""
    mine = spec._asdict() | {"replicas": replicas, "partitions": partitions}
    problem = f"ranks disagree about table {spec.name!r}: "
    values = {f"{problem}{field} is not equal": repr(value) for field, value in mine.items()}
    hint = "create the same tables in the same order on all ranks"
    require_equal(session, "HostedEmbedding", values, hint, tensor=spec.name)
    gone: set[str] = set()
    while True:
        work = _choose_slots(session, network, spec, replicas, partitions, gone)
        key, chosen = run_on_root(session, "HostedEmbedding", work)
        slots = [Server(*slot) for slot in chosen]
        try:
            return open_table(session, network, spec, key, slots, replicas)
        except PeerLost:  # on all ranks; an idle server may have been stopped since it was listed
            session.check()
            departed = run_on_root(session, "HostedEmbedding", _list_departed(network, slots))
            if not departed:
                raise
            gone.update(departed)


def _list_departed(network: TableNetwork, slots: Sequence[Server]) -> Work:
    """Return the servers among ``slots`` that have exited or are draining."""
    yield
    present = {report.id for report in network.list_servers() if report.available}
    return [server.id for server in slots if server.id not in present]


def open_table(
    session: Session,
    network: TableNetwork,
    spec: TableSpec,
    key: str,
    slots: Sequence[Server | None],
    replicas: int,
) -> Table:
    """Create a table on these servers. All ranks must pass the same arguments."""
    table = Table(session, Placement(session, network, spec, key, slots, replicas))
    try:
        table.placement.create()
    except BaseException:
        table.close(wait=False)
        raise
    return table


def _choose_slots(
    session: Session,
    network: TableNetwork,
    spec: TableSpec,
    replicas: int,
    partitions: int | None,
    gone: Collection[str],
) -> Work:
    """Return a key for the table and its servers, once enough servers have registered."""
    settings, started = session.settings, time.monotonic()
    needed = max(replicas, partitions or 1)
    while True:
        reports = [report for report in network.list_servers() if report.id not in gone]
        waited = time.monotonic() - started
        if len(reports) < (wanted := max(needed, settings.table_servers)):
            if waited > (
                settings.start_timeout if wanted <= settings.table_servers else GRACE_SECONDS
            ):
                raise UsageError(
                    f"table {spec.name!r} needs {wanted} table server{'s' * (wanted > 1)}, but "
                    f"the coordinator at {settings.coordinator} knows {len(reports) or 'none'}",
                    tensor=spec.name,
                    hint=START_HINT,
                )
        elif slots := place_table(reports, spec, replicas, partitions):
            return secrets.token_hex(8), slots
        elif waited > GRACE_SECONDS or not place_table(_empty(reports), spec, replicas, partitions):
            raise _describe_shortage(reports, spec, replicas)
        time.sleep(0.05)
        yield


def _empty(reports: Sequence[TableServerReport]) -> list[TableServerReport]:
    return [r._replace(used=0, available=r.available + r.used) for r in reports]


def _describe_shortage(
    reports: Sequence[TableServerReport], spec: TableSpec, replicas: int
) -> UsageError:
    free = ", ".join(
        f"{report.address} has {min(report.memory - report.used, report.available) / 1e9:.3g} GB"
        for report in reports[:8]
    )
    return UsageError(
        f"table {spec.name!r} needs {count_bytes(spec, 1, 1) * replicas / 1e9:.3g} GB with its "
        f"optimizer state and replicas, which does not fit the table servers' free memory: {free}",
        tensor=spec.name,
        hint="start table servers on more machines, or raise their --memory",
    )


class Timings:
    """The step times that a job has measured on its table servers. They are equal on all ranks."""

    def __init__(self, network: TableNetwork) -> None:
        self.network = network
        self._by_kind: dict[object, dict[int, dict[int, float]]] = {}

    def find_similar(self, table: Table, rows: int) -> dict[int, float]:
        """Return the seconds by number of partitions, for steps within a factor of 2 in size."""
        spec, placement = table.spec, table.placement
        kind = spec.dim, spec.dtype, spec.optimizer, placement.copies, frozenset(placement.slots)
        by_rows = self._by_kind.setdefault(kind, {})
        return by_rows.setdefault(next((n for n in by_rows if n / 2 <= rows <= 2 * n), rows), {})


def tune_partitions(table: Table, timings: Timings, rows: int) -> None:
    """Time steps of ``rows`` rows on scratch tables, and move to fewer servers if that is faster.

    All ranks must call this, each with its own number of rows. Similar tables share the times.
    """
    session, placement, spec = table.session, table.placement, table.spec
    slots, copies = list(filter(None, placement.slots)), placement.copies
    if not placement.is_complete or len(slots) <= copies:
        return
    what = f"table {spec.name}"
    if not (most := max(session.gather(what, rows).values())):  # a frozen table
        return
    network, known = timings.network, timings.find_similar(table, most)
    scratch = spec._replace(rows=min(2 * most, spec.rows), padding_idx=-1)
    key, candidates = run_on_root(session, what, _list_candidates(network, table, scratch))
    if len(candidates) < 2:
        return

    failed: list[int] = []

    def measure(count: int) -> float:
        if count in known:
            return known[count]
        try:
            probe = open_table(session, network, scratch, f"{key}/{count}", slots[:count], copies)
        except PeerLost:  # on all ranks, for example because another job has taken the memory
            session.check()
            failed.append(count)
            return 1.0
        generator, times = np.random.default_rng(session.rank), []
        try:
            for _ in range(_PROBE_STEPS):
                ids = generator.choice(scratch.rows, rows, replace=False)
                started = time.perf_counter()
                probe.step(Gradient(ids, probe.look_up(ids)), 1.0, 0.0)
                with probe.settle():
                    times.append(time.perf_counter() - started)
        finally:
            probe.close(wait=False)
        seconds: float = max(session.gather(what, statistics.median(times[2:])).values())
        if session.rank == 0:
            _log.debug("table %r: %d partitions take %.2f ms", spec.name, count, seconds * 1e3)
        known[count] = seconds
        return seconds

    if (best := search_partitions(measure, candidates)) < len(slots) and not failed:
        placement.resize(slots[:best])
    if session.rank == 0:
        _log.info(
            "table %r: partitions=%d, of up to %d", spec.name, len(placement.slots), len(slots)
        )


def _list_candidates(network: TableNetwork, table: Table, scratch: TableSpec) -> Work:
    """Return a key for scratch tables, and the numbers of partitions that have enough memory."""
    yield
    slots, copies = list(filter(None, table.placement.slots)), table.placement.copies
    reports: dict[str, Any] = {report.id: report for report in network.list_servers()}
    if any(server.id not in reports for server in slots):
        return "", []
    room = min(
        min(reports[s.id].memory - reports[s.id].used, reports[s.id].available) for s in slots
    )
    room -= 2 * count_bytes(scratch, copies, copies)  # one may not have been freed yet
    fitting = (n for n in range(copies, len(slots)) if count_bytes(table.spec, n, copies) <= room)
    return secrets.token_hex(8), [*fitting, len(slots)]
