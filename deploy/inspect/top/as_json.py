"""Formats a status as ``gradsum top --json`` prints it.

docs/reference/configuration.md lists the keys, and programs rely on them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gradsum.deploy.inspect.top.member_status import read_state
from gradsum.scheduler.coordinator.status.job_status import (
    JobRow,
    JobStatus,
    MemberStatus,
    ServiceStatus,
    TableServerStatus,
)

Json = dict[str, Any]


def format_json(status: JobStatus) -> Json:
    """Return the job, its members with their rates, and the service."""
    rates = status["rates"]
    link = status["slow_link"]
    return {
        **_pick(status, "job", "state", "failure", "missing", "script", "user", "started", "hang"),
        "workers_expected": status["workers"],
        **_pick(status, "servers_expected", "tensors", "bytes", "step", "stuck", "bottleneck"),
        **_pick(rates, "step_seconds", "network", "shards"),
        "waits": [
            _pick(wait, "what", "ranks", "missing", "seconds", "places", "text")
            for wait in status["waits"]
        ],
        "workers": [_worker(worker) for worker in status["members"]],
        "servers": [_server(server) for server in status["servers"]],
        "relays": [_server(relay) for relay in status["relays"]],
        "table_servers": [_table_server(server) for server in status["table_servers"]],
        "service": None if status["service"] is None else _service(status["service"]),
        "shares": [
            _pick(each, "host", "site", "share", "limit", "reason") | {"rate": each["rate"] or None}
            for each in status["shares"]["machines"]
        ],
        "slow_link": None if link is None else _pick(link, "text", "rate", "groups", "hint"),
    }


def _pick(entry: Mapping[str, Any], *keys: str) -> Json:
    return {key: entry[key] for key in keys}


def _worker(worker: MemberStatus) -> Json:
    return {
        **_pick(worker, "rank", "host", "site", "pid", "step"),
        **_pick(worker["rates"], "step_seconds", "waiting", "shards"),
        "state": read_state(worker),
        "pushed_per_second": worker["rates"]["pushed"],
        "pulled_per_second": worker["rates"]["pulled"],
        "called": worker["idle"],
        "heard": worker["age"],
        "unreachable": worker["counters"]["silent"],
    }


def _server(server: MemberStatus) -> Json:
    return {
        **_pick(server, "index", "host", "site", "pid", "stands_by"),
        "state": read_state(server),
        "received_per_second": server["rates"]["bytes_in"],
        "sent_per_second": server["rates"]["bytes_out"],
        "load": server["counters"]["numbers"].get("load"),
        "heard": server["age"],
    }


def _table_server(server: TableServerStatus) -> Json:
    rates = server["rates"]
    return {
        **_pick(server, "address", "host", "pid", "memory", "used"),
        "tables": server["table_count"],
        "rows_fetched_per_second": rates.get("rows_fetched"),
        "rows_updated_per_second": rates.get("rows_updated"),
        "received_per_second": rates.get("bytes_received"),
        "sent_per_second": rates.get("bytes_sent"),
        "heard": server["age"],
    }


def _service(service: ServiceStatus) -> Json:
    return {
        **_pick(service, "multi_job", "pool_counts"),
        "pool": [
            _pick(server, "address", "host", "state", "jobs") | {"heard": server["age"]}
            for server in service["pool"]
        ],
        "running": [_job(job) for job in service["running"]],
        "finished": [_job(job) for job in service["finished"]],
    }


def _job(job: JobRow) -> Json:
    who = _pick(job, "job", "script", "user", "started", "ended", "workers", "workers_present")
    return who | _pick(job, "state", "step", "about", "hang", "bottleneck")
