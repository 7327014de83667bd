"""The metrics that release 0.7.0 has added for ``--collectives`` stay."""

from gradsum.scheduler.monitoring.exposition import render
from gradsum.scheduler.monitoring.metrics import families
from gradsum.scheduler.monitoring.network_traffic import SHARDS_HOST, SHARDS_WAITED


def test_the_times_of_shards_are_what_they_were():
    member = {"rank": 0, "state": "here", "info": {SHARDS_WAITED: 4.5, SHARDS_HOST: 1.5}}
    lines = render(families({"job": "a", "members": [member]})).decode().splitlines()
    for kind, value in ("wait", 4.5), ("host", 1.5):
        name = f"gradsum_shard_{kind}_seconds_total"
        assert f"# TYPE {name} counter" in lines
        assert f'{name}{{job_name="a",role="worker",number="0"}} {value}' in lines
