"""Reads the metrics, HTTP paths and JSON keys of the service, for interface.py.

A real job is scraped because a metric silently disappears when the counter behind it is renamed.
"""

import json
import re
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from gradsum.proto.expert_counts import EXPERTS
from gradsum.scheduler.coordinator.status.bottleneck import KINDS
from gradsum.scheduler.coordinator.status.exposition import render
from gradsum.scheduler.coordinator.status.metrics import families
from gradsum.scheduler.coordinator.status.network_traffic import SHARD_COUNTERS, ShardTotals
from tests.deploy.top_keys import read_top_keys
from tests.support import PROCESS_LIMIT, ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until

PATHS = ("/", "/metrics", "/healthz", "/readyz", "/status.json")
WORKER = Path(__file__).with_name("monitored_worker.py")
PAGE = ROOT / "docs/reference/monitoring.md"
METRICS = set(re.findall(r"^\| `(gradsum_\w+)` \|", PAGE.read_text(), re.MULTILINE))

RARE_STATUS = {
    "members": [{"rank": 0, "state": "here", "info": dict.fromkeys(SHARD_COUNTERS, 1)}],
    EXPERTS: {"layer": {"tokens": [1, 2], "dropped": 1}},
    "shares": {
        "machines": [
            {"host": "a", "site": "east", "machine": "m", "share": 1.0, "rate": 1e6, "limit": ""}
        ]
    },
    "slow_link": {"rate": 1e6, "groups": []},
    "table_servers": [
        {"address": "a:1", "tables": {"items": 1}, "memory": 2, "used": 1, "counters": {}}
    ],
}
"""What the real job lacks: shards, experts, a slow link and a hosted table."""


def read_monitoring(folder):
    """Run two workers behind a relay, and return what the daemons serve."""
    http = ("--http", "127.0.0.1:0")
    settings = {"GRADSUM_HEARTBEAT": "0.2", "GRADSUM_LOCAL": "relay", "GRADSUM_TRANSPORT": "tcp"}
    with closing(Daemons(folder, **settings)) as daemons:
        daemons.start(2, 0, 1, "--journal", "journal", *http)
        server = daemons.add_server(*http)
        daemons.add_server("--relay")
        daemons.gradsum("table-server", "--coordinator", daemons.address)
        until(lambda: _read_status(daemons)["table_servers"], START, "the table server is there")
        job = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2"}
        for rank in "01":
            daemons.spawn([sys.executable, str(WORKER)], RANK=rank, **job)
        metrics = _read_metrics(render(families(RARE_STATUS)).decode())

        def has_all_metrics():
            """Scrape again, since a rate appears only after several heartbeats of its member."""
            metrics.update(_read_metrics(fetch(daemons.coordinator, "/metrics")[1]))
            return metrics.keys() >= METRICS

        until(has_all_metrics, PROCESS_LIMIT, lambda: f"a value of {METRICS - metrics.keys()}")
        return {
            "metrics": metrics,
            "kinds of bottlenecks": dict.fromkeys(KINDS),
            "paths of the coordinator": _read_paths(daemons.coordinator),
            "paths of a server": _read_paths(server),
            **_read_status_keys(_read_status(daemons)),
            **{f"keys of gradsum top{path}": keys for path, keys in read_top_keys().items()},
        }


def fetch(daemon, path):
    """Return the status code and the body of a daemon's answer."""
    address = re.findall("monitoring on http://([^/]+)/", daemon.out)[0]
    with closing(HTTPConnection(address, timeout=START)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def _read_status(daemons):
    return json.loads(fetch(daemons.coordinator, "/status.json")[1])


def _read_paths(daemon):
    return {path: None for path in PATHS if fetch(daemon, path)[0] == 200}


def _read_metrics(text):
    """Return each metric's type and labels. An added label also counts, as it breaks queries."""
    found = {}
    for family in text_string_to_metric_families(text):
        name = family.name + "_total" if family.type == "counter" else family.name
        labels = {label for sample in family.samples for label in sample.labels}
        if family.samples:
            found[name] = " ".join([family.type, *sorted(labels)])
    return found


def _read_status_keys(status):
    parts = {
        "": status,
        " service": status["service"],
        " service.journal": status["service"]["journal"],
        " service.pool": status["service"]["pool"][0],
        " shards": ShardTotals._fields,
    }
    for name in ("members", "servers", "relays", "table_servers"):
        parts[f" {name}"] = status[name][0]
    return {f"keys of gradsum status{path}": dict.fromkeys(keys) for path, keys in parts.items()}
