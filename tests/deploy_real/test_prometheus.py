"""The metrics of a real job in a real Prometheus, and every query of the dashboard."""

from __future__ import annotations

import json
import re
import subprocess
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gradsum.proto.transport.ports import free_port
from tests.deploy_real.watched_job import WatchedJob, read, watched_job
from tests.scheduler.metrics import DASHBOARD, queries
from tests.support.polling import until

pytestmark = pytest.mark.deploy

PAGE = Path(__file__).parents[2] / "docs/reference/monitoring.md"
NAME = 'a "quoted" job'
ELEMENTS = 1 << 25  # bandwidth is measured only while a link is busy for 20 ms
EMPTY = ("missing_steps", "awaited_rounds", "expert_", "gradsum_table_", "bottleneck", "journal")
"""Metrics only of asynchronous, stalled or MoE jobs, of table servers, or of a journal."""


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WatchedJob]:
    folder = tmp_path_factory.mktemp("job")  # only TCP counts as traffic on the network
    settings = {"GRADSUM_TRANSPORT": "tcp", "GRADSUM_CONDENSE": "false"}  # it sums zeros
    with watched_job(folder, NAME, ELEMENTS, **settings) as found:
        yield found


@pytest.fixture(scope="module")
def prometheus(job: WatchedJob, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a Prometheus that scrapes the coordinator."""
    folder, port = tmp_path_factory.mktemp("prometheus"), free_port()
    (block,) = re.findall(r"^```yaml\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    local = block.replace("10.0.0.1:7780", f"127.0.0.1:{job.port}").replace("15s", "1s")
    (folder / "prometheus.yml").write_text(local)
    (folder / "token").write_text("not needed here")
    process = subprocess.Popen(
        [
            "prometheus",
            f"--config.file={folder}/prometheus.yml",
            f"--storage.tsdb.path={folder}",
            f"--web.listen-address=127.0.0.1:{port}",
        ],
        stderr=subprocess.DEVNULL,
    )
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        process.terminate()
        process.wait(30.0)


def ask(prometheus: str, query: str) -> list[Any]:
    """The result of a query; the address answers errors with another status than 200."""
    text = read(f"{prometheus}/api/v1/query?{urllib.parse.urlencode({'query': query})}")
    assert text, query
    return list(json.loads(text)["data"]["result"])


def test_promtool_has_nothing_to_say(job: WatchedJob) -> None:
    done = subprocess.run(
        ["promtool", "check", "metrics"],
        input=read(f"{job.root}/metrics"),
        text=True,
        capture_output=True,
        timeout=60.0,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_promtool_accepts_the_alerts() -> None:
    words = ["promtool", "check", "rules", DASHBOARD.with_name("alerts.yml")]
    done = subprocess.run(words, text=True, capture_output=True, timeout=60.0)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_query_of_the_dashboard_runs(prometheus: str) -> None:
    until(lambda: read(f"{prometheus}/-/ready"), 60.0, "Prometheus")
    until(
        lambda: ask(prometheus, "rate(gradsum_steps_total[10s]) > 0"),
        60.0,
        "two scrapes with steps",
    )
    until(
        lambda: ask(prometheus, "gradsum_uplink_bytes_per_second > 0"), 60.0, "a measured bandwidth"
    )
    name = json.dumps(NAME)
    for query in queries():
        if query.startswith("label_values"):
            continue
        asked = query.replace('"$job"', name).replace("$__rate_interval", "30s")
        found = ask(prometheus, asked)
        assert found or any(each in query for each in EMPTY), asked
