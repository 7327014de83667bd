"""Records what ../record.py does not see: exit codes, and the metrics that its job lacks.

In a checkout of commit 1196ecd9:

    PYTHONPATH=$PWD/src:$PWD python PATH/OF/THIS/record.py > PATH/OF/THIS/recorded.json
"""

import json

from prometheus_client.parser import text_string_to_metric_families

from gradsum import errors
from gradsum.cli import exit_codes
from gradsum.proto.address import AddressUnavailable
from gradsum.proto.expert_counts import EXPERTS
from gradsum.scheduler.monitoring.bottleneck import KINDS
from gradsum.scheduler.monitoring.exposition import render
from gradsum.scheduler.monitoring.metrics import families

MACHINE = {"host": "a", "site": "east", "machine": "m", "share": 1.0, "rate": 1e6, "limit": ""}
COUNTERS = dict.fromkeys(("rows_fetched", "rows_updated", "bytes_received", "bytes_sent"), 1)
STATUS = {
    "members": [{"rank": 0, "state": "here", "info": {"missing_steps": [1, 2]}}],
    EXPERTS: {"layer": {"tokens": [1, 2], "dropped": 1}},
    "bottleneck": {"kind": next(iter(KINDS))},
    "shares": {"machines": [MACHINE]},
    "slow_link": {"rate": 1e6, "groups": []},
    "table_servers": [
        {"address": "a:1", "tables": {"items": 1}, "memory": 2, "used": 1, "counters": COUNTERS}
    ],
}
"""Part of the status of a job with stale updates, experts, a slow link and a hosted table."""


def read_metrics():
    found = {}
    for family in text_string_to_metric_families(render(families(STATUS)).decode()):
        for sample in family.samples:
            shape = {"type": family.type, "labels": ",".join(sorted(sample.labels))}
            shape = found.setdefault(sample.name, shape)
            if "kind" in sample.labels:
                shape["kind"] = sorted({*shape.get("kind", ()), sample.labels["kind"]})
    return found


def read_exit_codes():
    found = {str(code): {"means": text} for code, text in exit_codes.MEANINGS.items()}
    for kind in (*vars(errors).values(), AddressUnavailable):
        if isinstance(kind, type) and issubclass(kind, errors.GradsumError):
            found[kind.__name__] = {"code": exit_codes.exit_code_for(kind.__new__(kind))}
    return found


PARTS = {"exit codes": read_exit_codes, "metrics": read_metrics}

if __name__ == "__main__":
    print(json.dumps({part: read() for part, read in PARTS.items()}, indent=1, sort_keys=True))
