"""The keys that ``gradsum top --json`` prints for a job that has one of everything."""

from gradsum.deploy.inspect.top.as_json import format_json
from gradsum.scheduler.coordinator.status.bottleneck import Bottleneck
from gradsum.scheduler.coordinator.status.network_traffic import BYTE_COUNTERS, SHARD_COUNTERS
from gradsum.scheduler.coordinator.status.slow_link import SlowLink
from tests.deploy.statuses import Meter, member, status
from tests.scheduler.link_reports import one_slow

SERVER = {"address": "a:1", "host": "a", "state": "idle", "jobs": 0, "age": 0.0}
PARTS = {
    "bottleneck": Bottleneck("link", "", "why")._asdict(),
    "slow_link": SlowLink("why", 1.0)._asdict(),
    "shares": one_slow().describe(),
    "waits": [{"missing": [1], "ranks": [0], "seconds": 1.0, "tensor": "bias"}],
    "table_servers": [{"address": "a:2"}],
    "service": {"pool": [SERVER], "running": [{"job": "ann"}]},
}


def read_top_keys():
    """Return the keys of each part by its path, such as "" or " service.pool"."""
    meter = Meter()
    for step in (1, 2):
        info = dict.fromkeys((*BYTE_COUNTERS, *SHARD_COUNTERS), step)
        shown = format_json(meter.add(status(member(0, step, info=info), **PARTS), step))
    parts = {"": shown}
    for name in ("bottleneck", "network", "service", "shards", "slow_link"):
        parts[f" {name}"] = shown[name]
    for name in ("servers", "shares", "table_servers", "waits", "workers"):
        parts[f" {name}"] = shown[name][0]
    for name in ("pool", "running"):
        parts[f" service.{name}"] = shown["service"][name][0]
    return {path: dict.fromkeys(part) for path, part in parts.items()}
