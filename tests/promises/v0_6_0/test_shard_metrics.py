"""The metrics that release 0.6.0 has only with ``--collectives`` stay."""

from prometheus_client.parser import text_string_to_metric_families

from gradsum.scheduler.monitoring.exposition import render
from gradsum.scheduler.monitoring.metrics import families
from gradsum.scheduler.monitoring.network_traffic import GATHER_CACHE, SHARDS_PLAIN, SHARDS_SENT

LABELS = "job_name,number,role"
RECORDED = {
    "gradsum_shard_bytes_total": ("counter", LABELS, 400),
    "gradsum_shard_sent_bytes_total": ("counter", LABELS, 100),
    "gradsum_gather_cache_bytes": ("gauge", LABELS, 200),
}


def test_the_metrics_of_shards_are_what_they_were():
    info = {SHARDS_PLAIN: 400, SHARDS_SENT: 100, GATHER_CACHE: 200}
    status = {"members": [{"rank": 0, "state": "here", "info": info}]}
    found = {
        sample.name: (family.type, ",".join(sorted(sample.labels)), sample.value)
        for family in text_string_to_metric_families(render(families(status)).decode())
        for sample in family.samples
    }
    assert {name: found.get(name) for name in RECORDED} == RECORDED
