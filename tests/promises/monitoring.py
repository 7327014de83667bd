"""Reads the metrics and HTTP routes of a running job.

A real job is scraped because a metric silently disappears when the counter behind it is renamed.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.promises.shapes import Shape
from tests.support import PROCESS_LIMIT
from tests.support.daemons import START, Daemons
from tests.support.polling import until

PATHS = ("/", "/metrics", "/healthz", "/readyz", "/status.json", "/live.json")
WORKER = Path(__file__).with_name("monitored_worker.py")


@contextmanager
def monitored_job(folder: Path) -> Iterator[dict[str, str]]:
    """Run two workers behind a relay, and yield the HTTP address of each daemon by role."""
    http = ("--http", "127.0.0.1:0")
    settings = {"GRADSUM_HEARTBEAT": "0.2", "GRADSUM_LOCAL": "relay", "GRADSUM_TRANSPORT": "tcp"}
    with closing(Daemons(folder, **settings)) as daemons:
        daemons.start(2, 0, 1, *http)
        daemons.add_server(*http)
        daemons.add_server("--relay", *http)
        job = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2"}
        for rank in "01":
            daemons.spawn([sys.executable, str(WORKER)], RANK=rank, **job)
        addresses = {
            role: re.findall("monitoring on http://([^/]+)/", process.out)[0]
            for role, process in zip(("coordinator", "server", "relay"), daemons.all, strict=True)
        }

        def trains() -> bool:
            members = json.loads(_get(addresses["coordinator"], "/status.json")[2])["members"]
            return len(members) == 2 and all(member["step"] >= 20 for member in members)

        until(trains, PROCESS_LIMIT, "both workers have made 20 steps")
        yield addresses


def _get(address: str, path: str) -> tuple[int, str, str]:
    with closing(HTTPConnection(address, timeout=START)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.getheader("Content-Type", ""), response.read().decode()


def read_routes(addresses: dict[str, str]) -> dict[str, Shape]:
    """Return the status, content type and top-level JSON fields of each route."""
    found = {}
    for daemon, address in addresses.items():
        for path in PATHS:
            status, content_type, body = _get(address, path)
            if status != 404:
                fields = {"fields": sorted(json.loads(body))} if path.endswith(".json") else {}
                found[f"{daemon} {path}"] = {"status": status, "type": content_type} | fields
    return found


def read_metrics(addresses: dict[str, str]) -> dict[str, Shape]:
    """Return the type and labels of each metric, and the roles of the members that have it."""
    found: dict[str, Shape] = {}
    for daemon, address in addresses.items():
        for family in text_string_to_metric_families(_get(address, "/metrics")[2]):
            if family.name == "gradsum_awaited_rounds" and daemon != "coordinator":
                continue  # present only while a sum is waiting
            for sample in family.samples:
                # One string, to be compared exactly: an added label breaks vector matching.
                shape = {"type": family.type, "labels": ",".join(sorted(sample.labels))}
                shape = found.setdefault(f"{daemon} {sample.name}", shape)
                for label in ("role", "state"):
                    if label in sample.labels:
                        shape[label] = sorted({*shape.get(label, ()), sample.labels[label]})
    return found
