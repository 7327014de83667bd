"""The bytes on the network beside those of the gradients, in every place that shows them."""

import json
import shutil
import subprocess
from contextlib import closing

import pytest

from gradsum.deploy.run.summary import describe_run
from gradsum.proto.control import Heartbeat, Leave
from gradsum.scheduler.coordinator.job_history import JobHistory
from gradsum.scheduler.coordinator.members.events import JobOver
from gradsum.scheduler.coordinator.status import answers
from gradsum.scheduler.coordinator.status.network_traffic import read_tcp_bytes
from gradsum.system.progress_file import ProgressFile, Totals
from tests.deploy.statuses import MIB, Meter, member, status, text
from tests.scheduler.driver import CoreDriver
from tests.scheduler.metrics import scrape

TOTALS = {"gradients": 100, "gradients_condensed": 36, "sums": 100, "sums_condensed": 48}


def count(name, plain, condensed, shared):
    """Return the counters after so many MiB have gone over TCP, and through shared memory."""
    values = {"": condensed + shared, "_plain": plain + shared, "_shared": shared}
    return {name + suffix: value * MIB for suffix, value in values.items()}


def worker(times=1):
    return count("pushed", 100 * times, 36 * times, 300 * times) | count(
        "pulled", 100 * times, 48 * times, 300 * times
    )


def make_relay_status(times):
    """Return the status of a machine whose two workers reach their relay through shared memory."""
    local = count("pushed", 0, 0, 400 * times) | count("pulled", 0, 0, 400 * times)
    below = count("bytes_in", 0, 0, 800 * times) | count("bytes_out", 0, 0, 800 * times)
    relay = member(0, info=worker(times) | below, index=0, incarnation=50)
    del relay["rank"]
    reply = status(*(member(rank, times, times, info=local) for rank in (0, 1)), relays=[relay])
    reply["servers"][0]["info"] = count("bytes_out", 50 * times, 24 * times, 150 * times)
    return reply


def scale(factor):
    return {key: factor * value * MIB for key, value in TOTALS.items()}


@pytest.mark.parametrize(
    "change",
    [{"x_plain": None}, {"x_shared": "1"}, {"x": float("nan")}, {"x_shared": -1}, {"x": 1}],
)
def test_missing_or_inconsistent_counters_are_unknown(change):
    assert read_tcp_bytes(count("x", 10, 4, 3), "x", "y") == (10 * MIB, 4 * MIB)
    assert read_tcp_bytes(count("x", 10, 4, 3) | change, "x", "y") is None


@pytest.mark.parametrize("detailed", [0, 100])
def test_status_and_metrics_leave_out_shared_memory(detailed):
    driver = CoreDriver()
    driver.start()
    assert driver.core.status()["network"] is None
    server = count("bytes_in", 200, 72, 7) | count("bytes_out", 200, 96, 9)
    for peer, info in {b"w0": worker(), b"w1": {"pushed": 5}, b"s0": server}.items():
        driver.send(peer, Heartbeat(driver.tokens[peer], 0, 1, 0, b"", 0.0, info))
    reply = driver.core.status(detailed)
    assert reply["network"] == scale(1)
    found = scrape(reply)
    names = [
        f"gradsum_{name}_bytes_total"
        for way in ("sent", "received")
        for name in (way, f"network_{way}", f"network_{way}_plain")
    ]

    def read(role, number):
        return [found.get((n, "job_name=job", f"role={role}", f"number={number}")) for n in names]

    assert read("worker", 0) == [n * MIB for n in (336, 36, 100, 348, 48, 100)]
    assert read("server", 0) == [n * MIB for n in (105, 96, 200, 79, 72, 200)]
    assert read("worker", 1) == [5, None, None, None, None, None]


def test_a_job_of_many_members_has_only_totals(monkeypatch):
    monkeypatch.setattr("gradsum.scheduler.coordinator.snapshots.MAX_WITH_PLAIN", 2)
    driver = CoreDriver()
    driver.start()
    driver.send(b"w0", Heartbeat(driver.tokens[b"w0"], 0, 1, 0, b"", 0.0, worker()))
    reply = driver.core.status(0)
    assert reply["members"][0]["info"] == {"pushed": 336 * MIB, "pulled": 348 * MIB}
    assert reply["network"] == scale(1)


def test_the_summary_has_the_totals_of_the_finished_job(tmp_path):
    driver, history = CoreDriver(), JobHistory()
    driver.start()
    for times, peer in enumerate(driver.worker_peers, 1):
        driver.send(peer, Heartbeat(driver.tokens[peer], 0, 1, 0, b"", 0.0, worker(times)))
        driver.send(peer, Leave("shutdown"))
    (over,) = [action for action in driver.actions if isinstance(action, JobOver)]
    history.finish(over.outcome, 0.0)
    with closing(ProgressFile(str(tmp_path), 0)) as file:
        file.write(Totals(2, 1.0, 2.0, 100, 0))
    lines = describe_run(tmp_path, {"job": None, "service": {"finished": history.finished()}})
    assert lines[2] == (
        "bytes: the job's 300 MiB of gradients took 108 MiB on the network (36%), "
        "and 300 MiB of sums took 144 MiB (48%)"
    )
    assert lines == describe_run(tmp_path, {"job": "job", "network": scale(3)})
    for network in (None, scale(0)):
        assert describe_run(tmp_path, {"job": "job", "network": network}) == [*lines[:2], lines[3]]


def test_top_shows_the_rates_of_a_relay():
    meter = Meter()
    assert meter.json(make_relay_status(1), 10.0)["network"] is None
    line = "network: 50.0M/s of gradients in 18.0M/s, 50.0M/s of sums in 24.0M/s"
    assert line in text(meter, make_relay_status(2), 12.0)
    assert meter.json(make_relay_status(3), 14.0)["network"] == scale(0.5)


@pytest.mark.parametrize("counters", [lambda _: {}, lambda n: worker(0) | count("pushed", 0, 0, n)])
def test_top_has_no_such_line_without_bytes_over_tcp(counters):
    meter = Meter()
    for step in (1, 2):
        lines = text(meter, status(member(0, step, step, info=counters(step))), step)
    assert not any("network" in line for line in lines)


def test_top_leaves_out_a_lost_worker():
    meter = Meter()
    for step, state in ((1, "here"), (2, "lost")):
        workers = member(0, info=worker(step)), member(1, info=worker(step), state=state)
        view = meter.json(status(*workers), step)
    assert view["network"] == scale(1)


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js to run the page's script")
def test_the_page_shows_the_rates_of_a_relay_and_the_totals_of_a_finished_job():
    script = answers.page().body.decode().partition("<script>")[2].partition("\nfind(")[0]
    replies = [make_relay_status(times) | {"network": scale(times)} for times in (1, 2)]
    replies.append(status(member(0, 3, incarnation=7)))
    meter = Meter()
    replies = [meter.add(reply, 2.0 * index) for index, reply in enumerate(replies)]
    finished = {"step": 1, "workers": 2, "ended": 0, "network": scale(3)}
    showing = f"""
        const shown = [], tables = {{}};
        heading = notice = limit = topology = steps = events = () => {{}};
        summary = figures => shown.push(Object.fromEntries(figures.map(([k, ...v]) => [k, v])));
        table = (id, rows, columns) => {{
          const column = columns.find(([title]) => title === "Condensed to");
          if (column) shown.at(-1).condensed = rows.map(column[1]);
        }};
        {json.dumps(replies)}.forEach((status, index) =>
          showJob({{status: {{relays: [], ...status}}, time: 2 * index, steps: [], tensors: []}}));
        showFinished({json.dumps(finished)});
        console.log(JSON.stringify(shown));
    """
    source = 'const location = {search: ""};' + script + showing
    output = subprocess.check_output(["node"], input=source, encoding="utf-8", timeout=60)
    _, running, uncounted, ended = json.loads(output)
    assert running["Gradients sent"][0] == "400 MiB/s"
    assert running["On the network"] == ["18.0 MiB/s", "for 50.0 MiB/s of gradients"]
    assert running["condensed"] == ["\N{EN DASH}", "\N{EN DASH}", "36%", "48%"]
    assert "On the network" not in uncounted
    assert ended["On the network"] == ["108 MiB", "for 300 MiB of gradients"]
