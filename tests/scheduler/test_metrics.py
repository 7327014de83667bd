"""The metrics of a job, read back by Prometheus's own parser, and the dashboard that uses them."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from gradsum.proto.codec import pack
from gradsum.proto.control import Heartbeat, Leave
from gradsum.proto.expert_counts import MAX_EXPERTS, MAX_LAYERS, ExpertReporter
from gradsum.proto.releases import RELEASE_COUNTER
from gradsum.scheduler.coordinator.members.member import MAX_INFO, ROLES
from gradsum.scheduler.coordinator.monitoring import CoordinatorMonitoring, JobView, ServiceView
from gradsum.scheduler.coordinator.status import answers, metrics
from gradsum.scheduler.coordinator.status.exposition import Family, Sample, render
from gradsum.scheduler.coordinator.table_directory import TableDirectory
from gradsum.worker.data_parallel.local_sgd.schedule import StalenessHistogram
from tests.scheduler.metrics import DASHBOARD, queries, scrape

from .driver import CoreDriver, hello
from .service_driver import ServiceDriver
from .table_reports import entries, report

WORKER = {
    "pushed": 5000,
    "pulled": 4000,
    "pushes": 7,
    "resends": 2,
    "uplink": 1e6,
    "credit": 300,
    "in_flight": 20,
    "memory": 1 << 28,
    "waited": 1.5,
    "load": 0.25,
    "links": {"0": "tcp"},
    "missing_steps": (3, 2, 0, 1),
}
SERVER = {
    "bytes_in": 10_000,
    "bytes_out": 8000,
    "pushes": 14,
    "sums": 7,
    "duplicates": 1,
    "rejected": 0,
    "uplink": 2e6,
    "credit": 500,
    "in_flight": 0,
    "memory": 1 << 27,
    "load": 0.5,
    "rounds": 4,
    "awaited": {"1": 3},
}

ALL = (
    metrics.STATE,
    metrics.EPOCH,
    metrics.EVICTIONS,
    metrics.REFUSED,
    *metrics.METRICS,
    metrics.AWAITED,
    metrics.MISSING,
    metrics.EXPERT_TOKENS,
    metrics.EXPERT_DROPS,
    metrics.BOTTLENECK,
    metrics.SLOW_LINK,
    metrics.SUGGESTED_SITES,
    *metrics.MACHINE_METRICS,
    metrics.POOL,
    *metrics.SERVICE_METRICS,
    metrics.COORDINATOR_INFO,
    metrics.MEMBER_INFO,
    metrics.SERVER_RELEASES,
    metrics.TABLE_SERVER_INFO,
    metrics.JOBS,
    metrics.FINISHED,
    metrics.TABLE_SERVERS,
    metrics.TABLE_BYTES,
    *metrics.TABLE_SERVER_METRICS,
)


def beat(driver: CoreDriver, peer: bytes, info: dict[str, Any], step: int = 0) -> None:
    token = driver.tokens[peer]
    driver.send(peer, Heartbeat(token, step, 1, 0, b"", 0.5, info))


@pytest.fixture
def driver() -> CoreDriver:
    """A running job of two workers, who have each made steps, and a server."""
    found = CoreDriver()
    found.start()
    for rank in (0, 1):
        for step, at in ((10, 5.0), (14, 7.0)):
            beat(found, b"w%d" % rank, {**WORKER, "passed": (step, at)}, step)
    beat(found, b"s0", SERVER)
    return found


def test_a_job_and_its_members_have_the_figures_of_their_heartbeats(driver: CoreDriver) -> None:
    found = scrape(driver.core.status())
    job, worker = "job_name=job", ("job_name=job", "role=worker", "number=1")
    server = ("job_name=job", "role=server", "number=0")
    assert found["gradsum_state", job, "state=running"] == 1
    assert found["gradsum_state", job, "state=failed"] == 0
    assert (found["gradsum_workers", job], found["gradsum_epoch", job]) == (2, 1)
    assert found["gradsum_sent_bytes_total", *worker] == 5000
    assert found["gradsum_received_bytes_total", *worker] == 4000
    assert found["gradsum_retransmissions_total", *worker] == 2
    assert found["gradsum_steps_total", *worker] == 14
    assert found["gradsum_step_seconds", *worker] == 0.5
    assert found["gradsum_wait_seconds_total", *worker] == 1.5
    assert found["gradsum_sent_bytes_total", *server] == 8000
    assert found["gradsum_waiting_rounds", *server] == 4
    assert found["gradsum_awaited_rounds", *worker] == 3
    assert found["gradsum_awaited_rounds", "job_name=job", "role=worker", "number=0"] == 0


def test_missing_steps_are_a_histogram(driver: CoreDriver) -> None:
    found = scrape(driver.core.status())
    worker = ("job_name=job", "role=worker", "number=0")
    bounds = {
        limit: found["gradsum_missing_steps_bucket", *worker, f"le={limit}"]
        for limit in ("0", "1", "2", "+Inf")
    }
    assert bounds == {"0": 3, "1": 5, "2": 5, "+Inf": 6}
    assert found["gradsum_missing_steps_count", *worker] == 6
    assert found["gradsum_missing_steps_sum", *worker] == 6


def test_the_sum_of_missing_steps_is_that_of_the_observations(driver: CoreDriver) -> None:
    histogram = StalenessHistogram()
    for missing in (3, 5, 0):
        histogram.add(missing)
    beat(
        driver,
        b"w0",
        {"missing_steps": tuple(histogram.counts), "missing_sum": tuple(histogram.sum)},
    )
    worker = ("job_name=job", "role=worker", "number=0")
    assert scrape(driver.core.status())["gradsum_missing_steps_sum", *worker] == 8


def test_expert_counts_of_a_large_model_are_summed_once_all_layers_have_arrived(driver):
    view = JobView(driver.core)
    for rank in (0, 1):
        tokens = [10**10 * rank + expert for expert in range(256)]
        layers = {f"mlp{n}": {"tokens": tokens, "dropped": n + rank} for n in range(9)}
        layers["too wide"] = {"tokens": [1] * (MAX_EXPERTS + 1), "dropped": 0}
        reporter = ExpertReporter()
        for complete in (False, True, True):
            beat(driver, b"w%d" % rank, WORKER | {"experts": reporter.build_report(layers)})
            assert ("experts" in view.snapshots(1000)[0]) == complete
    found, layer = scrape(*view.snapshots(1000)), ("job_name=job", "layer=mlp8")
    assert sum(key[0] == "gradsum_expert_tokens_total" for key in found) == 9 * 256
    assert found["gradsum_expert_tokens_total", *layer, "expert=255"] == 10**10 + 510
    assert found["gradsum_expert_dropped_tokens_total", *layer] == 17
    assert driver.core.status()["members"][0]["info"] == WORKER


@pytest.mark.parametrize("row", [None, (), (1, "2"), (1, -2), (1, (2,)), (1, 2, 3), (1,) * 3000])
def test_malformed_expert_counts_are_ignored(driver, row):
    beat(driver, b"w0", {"experts": (1, {"mlp": (1, 2)})})
    beat(driver, b"w1", {"experts": (1, {"mlp": row})})
    beat(driver, b"w1", {"experts": row})
    (snapshot,) = JobView(driver.core).snapshots(1000)
    assert snapshot["experts"] == {"mlp": {"tokens": [2], "dropped": 1}}


def test_the_number_of_expert_layers_is_bounded(driver):
    beat(driver, b"w0", {"experts": (1, {str(n): (0, 1) for n in range(2 * MAX_LAYERS)})})
    assert len(JobView(driver.core).snapshots(1000)[0]["experts"]) == MAX_LAYERS


def test_a_member_has_no_counters_before_its_first_heartbeat() -> None:
    """A 0 after a restart of the coordinator would look like one of the member, and then all that
    it has counted would seem to be new."""
    driver = CoreDriver()
    driver.start()
    names = {key[0] for key in scrape(driver.core.status()) if "role=worker" in key}
    assert names == {
        "gradsum_member_up",
        "gradsum_member_silent_seconds",
        "gradsum_awaited_rounds",
        "gradsum_evictions_total",
    }


def test_a_lost_worker_counts_as_evicted() -> None:
    driver = CoreDriver(workers=3, min_workers=2)
    driver.start()
    driver.wait(60.0, beat=(b"w0", b"w1", b"s0"))
    found = scrape(driver.core.status())
    assert found["gradsum_evictions_total", "role=worker"] == 1
    assert found["gradsum_member_up", "job_name=job", "role=worker", "number=2"] == 0
    assert found["gradsum_workers", "job_name=job"] == 2


def test_the_lost_members_of_several_jobs_are_counted_once_and_for_good() -> None:
    service = ServiceDriver(min_workers=1)
    service.maker = service.maker._replace(evicted=dict.fromkeys(ROLES, 0))
    service.open()
    for number, job in enumerate("ab"):
        service.server(number)
        service.run(job)
    view = ServiceView(service.core)
    service.wait(60.0, beat=(b"a0", b"b0", b"b1", b"s0", b"s1"))
    found = scrape(*view.snapshots(1000))
    assert found["gradsum_evictions_total", "role=worker"] == 1
    assert [found["gradsum_workers", f"job_name={job}"] for job in "ab"] == [1, 2]
    service.send(b"a0", Leave("shutdown"))
    assert [core.status()["job"] for core in view.cores] == ["b"]
    assert scrape(*view.snapshots(1000))["gradsum_evictions_total", "role=worker"] == 1


def test_names_of_jobs_are_escaped() -> None:
    driver, name = CoreDriver(workers=1), 'a"b\\n{c}\n,<img src=x>é'
    driver.send(b"s0", hello("server", 0))
    driver.send(b"w0", hello("worker", 0, job=name))
    assert scrape(driver.core.status())["gradsum_epoch", f"job_name={name}"] == 0


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -1, "7", True, None, (1,), {"a": 1}])
def test_non_numeric_values_are_omitted(driver: CoreDriver, value: Any) -> None:
    picture = driver.core.status()
    sick = dict.fromkeys(WORKER | SERVER, value)
    for member in (*picture["members"], *picture["servers"]):
        member["info"] = sick
    names = {key[0] for key in scrape(picture)}
    assert "gradsum_sent_bytes_total" not in names
    assert "gradsum_missing_steps_count" not in names
    assert json.loads(answers.as_json(picture).body)["state"] == "running"


def test_values_that_have_no_number_are_written_as_prometheus_does() -> None:
    samples = [Sample({"n": str(v)}, v) for v in (float("inf"), float("-inf"), float("nan"), 1e300)]
    text = render([Family("a", "gauge", "one\nline", samples)]).decode()
    assert re.findall(r"} (.*)", text) == ["+Inf", "-Inf", "NaN", "1e+300"]
    assert text.startswith("# HELP a one\\nline\n")


def test_heartbeats_have_room_for_their_figures() -> None:
    links = {str(server): "tcp" for server in range(50)}
    awaited = {str(65_536 + machine): 100 for machine in range(8)}
    full = (
        WORKER
        | SERVER
        | {
            "links": links,
            "awaited": awaited,
            "passed": (10**9, 1e9),
            "missing_steps": (10**9,) * 16,
        }
    )
    assert len(pack(full)) < MAX_INFO / 2


def test_the_dashboard_asks_for_metrics_and_labels_that_exist(driver: CoreDriver) -> None:
    labels: dict[str, set[str]] = {}
    beat(driver, b"w0", WORKER | {"experts": (1, {"mlp": (0, 1, 2)})})
    beat(driver, b"s0", SERVER | {"busy_seconds": 1.0, "bytes_out_plain": 9, "bytes_out_shared": 0})
    (snapshot,) = JobView(driver.core).snapshots(1000)
    snapshot = CoordinatorMonitoring(None, JobView(driver.core), TableDirectory(1.0)).extend(
        snapshot
    )
    snapshot["bottleneck"] = {"kind": "link"}
    snapshot["service"]["journal"] = {"writable": True, "error": ""}
    tables = entries(report(0, counters={RELEASE_COUNTER: 1}))
    for name, *pairs in scrape(snapshot | {"table_servers": tables}):
        labels.setdefault(name, set()).update(pair.partition("=")[0] for pair in pairs)
    asked = list(queries())
    assert len(asked) > 20
    for query in asked:
        names = re.findall(r"\bgradsum_\w+", query)
        assert names
        assert set(names) <= labels.keys(), query
        used = set(re.findall(r"(\w+)=", query))
        for inside in re.findall(r"by \(([^)]*)\)", query):
            used |= set(re.findall(r"\w+", inside))
        assert used <= set.union(*(labels[name] for name in names)), query


def test_the_manual_has_every_metric_and_no_other() -> None:
    text = (DASHBOARD.parents[3] / "docs/reference/monitoring.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| `(gradsum_\w+)` \| (\w+) \| [\w, ]+ \| (.*) \|$", text, re.MULTILINE)
    assert rows == [(metric.name, metric.kind, metric.doc) for metric in ALL]


def test_no_metric_is_listed_twice() -> None:
    names = [row.name for row in ALL]
    assert len(set(names)) == len(names)
    for row in ALL:
        assert row.name.endswith("_total") == (row.kind == "counter")
