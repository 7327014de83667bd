"""The bytes, waiting and bottleneck of a sharded job, in every place that shows them."""

import json
import shutil
import subprocess
from contextlib import closing

import pytest

from gradsum.deploy.inspect.status import describe
from gradsum.deploy.run.summary import describe_run
from gradsum.proto.control import Heartbeat, Leave
from gradsum.scheduler.coordinator.bottleneck_finder import BottleneckFinder
from gradsum.scheduler.coordinator.members.events import JobOver
from gradsum.scheduler.coordinator.status import answers
from gradsum.system.progress_file import ProgressFile, Totals
from tests.deploy.statuses import MIB, Meter, text
from tests.scheduler.driver import CoreDriver
from tests.scheduler.metrics import scrape

LINK = (0.75, 0.25, 0.5)
TOTALS = {
    "plain": 64 * MIB,
    "sent": 16 * MIB,
    "cache": 6 * MIB,
    "wait_seconds": 6.0,
    "host_seconds": 2.0,
}


class Job:
    """Eight steps of a second, in which two workers wait for, work on and send shards so long."""

    def __init__(self, first=LINK, second=None, sums=0.0, detailed=100, **more):
        self.driver = driver = CoreDriver()
        self.finder, self.statuses = BottleneckFinder(), []
        driver.start()
        for step in range(1, 9):
            driver.now += 1
            for peer, times in ((b"w0", first), (b"w1", second or first)):
                names = "shards_waited", "shards_host", "shards_sending"
                rates = dict(zip(names, times, strict=True), shards_plain=4 * MIB, shards_sent=MIB)
                rates |= {"waited": sums, "pushed": int(sums * 1e7)}
                info = {name: rate * step for name, rate in rates.items()}
                info |= {"trained": (step, float(step)), "gather_cache": 3 * MIB, "uplink": 1e7}
                info |= {"bypassed": True, "forwarded": False, **more}
                driver.send(peer, Heartbeat(driver.tokens[peer], 0, 1, 0, b"", 0.0, info))
            self.finder.add_sample(driver.core.members.everyone(), driver.now)
            self.statuses.append(driver.core.status(detailed))


@pytest.mark.parametrize(
    ("first", "second", "sums", "kind", "words"),
    [
        (LINK, None, 0.0, "link", "sends shards 50% of the time, at 17 Mbit/s"),
        ((0.9, 0.2, 0.1), (0.9, 0.8, 0.1), 0.0, "processor", "host of worker 1"),
        ((0.3, 0.28, 0.6), None, 0.0, "processor", "works on shards 28%"),
        ((0.1, 0.0, 0.8), None, 0.0, "computation", "10%"),
        ((0.9, 0.05, 0.1), (0.15, 0.05, 0.1), 0.0, "straggler", "worker 1 waits"),
        ((0.5, 0.05, 0.05), None, 0.0, "unclear", "late in turn"),
        ((0.15, 0.0, 0.15), None, 0.1, "link", "25% of the time; worker 0 sends shards"),
        ((0.4, 0.4, 0.0), None, 0.5, "link", "sends 50% of the time, at 80 Mbit/s"),
    ],
)
def test_the_bottleneck(first, second, sums, kind, words):
    found = Job(first, second, sums).finder.last
    assert found.kind == kind and words in found.text


def test_the_bottleneck_is_unknown_if_nccl_moves_most_bytes():
    assert Job(forwarded=True).finder.last is None


@pytest.mark.parametrize("value", [float("nan"), -1, "7", None])
def test_unusable_counters_are_ignored(value):
    job = Job(shards_host=value, shards_sending=value, gather_cache=value)
    assert job.finder.last.kind == "unclear"
    assert job.statuses[-1]["shards"] == TOTALS | {"cache": 0, "host_seconds": 0}


@pytest.mark.parametrize("detailed", [0, 100])
def test_status_metrics_and_top(detailed):
    *_, before, last = Job(detailed=detailed).statuses
    assert last["shards"] == TOTALS
    shown = "\n".join(describe(last | {"release": "1.0"}))
    assert "64 MiB took 16 MiB on the network (25%); the gather caches hold 6 MiB" in shown
    assert "6.0 s for shards, of which the host worked on them for 2.0 s" in shown
    found, labels = scrape(last), ("job_name=job", "role=worker", "number=1")
    names = "shard_wait", "shard_host", "wait"
    assert [found.get((f"gradsum_{n}_seconds_total", *labels)) for n in names] == [6, 2, None]
    meter = Meter()
    assert meter.json(before, 1.0)["shards"] is None
    line = "shards: 8.00M/s in 2.00M/s, 6.00M cached; workers wait for them 75% of the time"
    assert line in text(meter, last, 2.0)
    worker = meter.json(last, 2.0)["workers"][0]
    assert (worker["waiting"], worker["pushed_per_second"]) == (None, 0)
    rates = {"plain_per_second": 4 * MIB, "sent_per_second": MIB}
    assert worker["shards"] == rates | {"cache": 3 * MIB, "waiting": 0.75}


def test_the_summary_has_the_waiting_and_suggests_no_connections(tmp_path):
    driver = Job().driver
    for rank, peer in enumerate(driver.worker_peers):
        driver.send(peer, Leave("shutdown"))
        with closing(ProgressFile(str(tmp_path), rank)) as file:
            file.write(Totals(8, 1.0, 8.0, 4, 0, 800, 400, 100, 50, 6.0 + rank, 2.0))
    (over,) = [action for action in driver.actions if isinstance(action, JobOver)]
    assert over.outcome.shards == TOTALS
    network = {"gradients": 4, "gradients_condensed": 4, "sums": 0, "sums_condensed": 0}
    job = {"shards": TOTALS, "network": network}
    assert describe_run(tmp_path, job | {"bottleneck": {"kind": "link", "text": "why"}})[-2:] == [
        "shards: the script waited 6.50 s in these calls, of which its host worked on them for "
        "2.00 s",
        "bottleneck: link (why)",
    ]


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js to run the page's script")
def test_the_page_shows_rates_and_the_totals_of_a_finished_job():
    script = answers.page().body.decode().partition("<script>")[2].partition("\nfind(")[0]
    meter = Meter()
    replies = [*Job().statuses[-2:], Job(pushed_plain=MIB).statuses[-1]]
    replies = [meter.add(reply, now) for now, reply in enumerate(replies)]
    showing = f"""
        const shown = [];
        heading = notice = limit = topology = steps = events = table = () => {{}};
        summary = figures => shown.push(Object.fromEntries(figures.map(([k, ...v]) => [k, v])));
        {json.dumps(replies)}.forEach((status, time) => showJob({{status, time, steps: []}}));
        showFinished({json.dumps({"step": 8, "ended": 0, "shards": TOTALS})});
        console.log(JSON.stringify(shown));
    """
    source = 'const location = {search: ""};' + script + showing
    output = subprocess.check_output(["node"], input=source, encoding="utf-8", timeout=60)
    first, running, mixed, ended = json.loads(output)
    assert first["Shards sent"][0] == "14.0 MiB"
    assert ended["Shards sent"] == ["16.0 MiB", "for 64.0 MiB; 75% saved"]
    assert running["Shards sent"] == ["2.00 MiB/s", "for 8.00 MiB/s; 75% saved"]
    assert (running["Waiting for shards"][0], ended["Waiting for shards"][0]) == ("75%", "6.00 s")
    assert running["Gather cache"][0] == "6.00 MiB"
    assert "Gradients sent" in mixed and "Gradients sent" not in running
