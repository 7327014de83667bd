"""What limits a job, from given measurements and from heartbeats on virtual time."""

from __future__ import annotations

import re
import time
from pathlib import Path
from typing import Any

import pytest

from gradsum.proto.control import Heartbeat
from gradsum.scheduler.coordinator.bottleneck_finder import BottleneckFinder
from gradsum.scheduler.coordinator.status import answers
from gradsum.scheduler.coordinator.status.bottleneck import KINDS, Usage, classify
from gradsum.system.busy_time import BusyTime, read_thread_busy_time
from gradsum.worker.protocol.handle import WaitTimer

from .driver import CoreDriver


@pytest.mark.parametrize(
    ("first", "second", "server", "expected"),
    [
        ({"waiting": 0.05}, {"waiting": 0.1}, {}, ("computation", "")),
        ({"waiting": 0.05, "sending": 0.9}, {"waiting": 0.1}, {"busy": 0.9}, ("computation", "")),
        ({"waiting": 0.7}, {"waiting": 0.05}, {}, ("straggler", "worker 1")),
        ({"waiting": 0.9}, {"waiting": 0.6, "sending": 0.6}, {}, ("link", "worker 1")),
        ({"waiting": 0.8}, {"waiting": 0.8}, {"sending": 0.8, "busy": 0.1}, ("link", "server 0")),
        ({"waiting": 0.3, "sending": 1.0}, {"waiting": 0.3}, {"busy": 0.3}, ("link", "worker 0")),
        ({"waiting": 0.8, "sending": 0.9}, {"waiting": 0.8}, {"busy": 0.9}, ("server", "server 0")),
        ({"waiting": 0.8, "sending": 0.1}, {"waiting": 0.8}, {"busy": 0.1}, ("unclear", "")),
        ({"deferred": 0.3}, {"deferred": 0.4}, {"busy": 0.1}, ("computation", "")),
        ({"deferred": 0.8}, {"deferred": 0.1}, {}, ("straggler", "worker 1")),
        (
            {"deferred": 0.9, "sending": 0.9},
            {"deferred": 0.9, "waiting": 0.01},
            {},
            ("link", "worker 0"),
        ),
        (
            {"deferred": 0.9, "sending": 0.9},
            {"deferred": 0.9},
            {"busy": 0.9},
            ("server", "server 0"),
        ),
        (
            {"deferred": 0.81},
            {"deferred": 0.81},
            {"sending": 1.0, "busy": 0.74},
            ("server", "server 0"),
        ),
        (
            {"deferred": 0.81},
            {"deferred": 0.81},
            {"sending": 1.0, "busy": 0.55},
            ("link", "server 0"),
        ),
    ],
)
def test_kinds(first: Any, second: Any, server: Any, expected: tuple[str, str]) -> None:
    workers = [Usage("worker 0", True, **first), Usage("worker 1", True, **second)]
    assert classify([*workers, Usage("server 0", False, **server)])[:2] == expected


def classify_alike(worker: Any, server: Any, name: str = "server 0") -> tuple[str, str, str]:
    """Classify a job of two workers that have the same measurements."""
    workers = [Usage(f"worker {rank}", True, **worker) for rank in range(2)]
    return classify([*workers, Usage(name, False, **server)])


@pytest.mark.parametrize("name", ["server 0", "relay 0"])
@pytest.mark.parametrize("waiting", [0.2, 0.25])
def test_a_processor_that_is_busy_16_percent_is_no_limit(name: str, waiting: float) -> None:
    kind, member, text = classify_alike({"waiting": waiting}, {"busy": 0.16}, name)
    assert (kind, member) == ("unclear", "")
    assert "threads are busy up to 16%, machines up to 0%, data is in flight up to 0%" in text


def test_a_full_machine_is_named_instead_of_its_server() -> None:
    kind, member, text = classify_alike({"waiting": 0.25}, {"busy": 0.16, "load": 0.99})
    assert (kind, member) == ("processor", "server 0")
    assert re.findall(r"\d+%", text) == ["25%", "99%"], "not the 16% of the server's own thread"
    assert re.search(r"workers wait .*25%.* cores .*machine of server 0 .*busy 99%", text)


SENDS = {"waiting": 0.9, "sending": 0.9, "uplink": 1e8}


@pytest.mark.parametrize(
    ("worker", "server", "expected"),
    [
        # A thread is named only if it is nearly saturated.
        ({"waiting": 0.9}, {"busy": 0.6}, ("unclear", "")),
        (SENDS, {"busy": 0.6}, ("link", "worker 0")),
        (SENDS | {"busy": 0.85}, {"busy": 0.3}, ("processor", "worker 0")),
        # A full machine is named only if it holds up a member's thread.
        (SENDS | {"busy": 0.5, "load": 0.98}, {}, ("processor", "worker 0")),
        (SENDS | {"busy": 0.1, "load": 1.0}, {}, ("link", "worker 0")),
        ({"waiting": 0.25, "busy": 0.16, "load": 0.9}, {}, ("unclear", "")),
        (SENDS, {"busy": 0.6, "load": 1.0}, ("server", "server 0")),
        # Data in flight is no proof of a slow link.
        ({"waiting": 0.51}, {"sending": 1.0, "busy": 0.3, "load": 1.0}, ("unclear", "")),
        ({"waiting": 0.3, "sending": 0.3}, {"busy": 0.3}, ("unclear", "")),
        (SENDS | {"capacity": 1e9}, {}, ("unclear", "")),
        (SENDS | {"capacity": 1e9}, {"sending": 0.8}, ("link", "server 0")),
        (SENDS | {"trip": 0.05, "traveling": 0.8}, {}, ("latency", "worker 0")),
        (SENDS | {"trip": 0.05, "traveling": 0.5}, {}, ("unclear", "")),
        (SENDS | {"trip": 0.05, "traveling": 0.1}, {}, ("link", "worker 0")),
        (SENDS | {"trip": 0.05, "window": "its credit allows"}, {}, ("latency", "worker 0")),
        # Distance explains only the time that it takes, and never hides a saturated thread.
        ({"waiting": 0.8, "trip": 0.05, "traveling": 0.1}, {}, ("unclear", "")),
        ({"waiting": 0.8, "trip": 0.05, "traveling": 0.7}, {"busy": 0.9}, ("server", "server 0")),
    ],
)
def test_each_verdict_needs_its_own_measurement(worker: Any, server: Any, expected: Any) -> None:
    assert classify_alike(worker, server)[:2] == expected


def test_computation_names_the_worker_that_hardly_waits() -> None:
    found = classify([Usage("worker 0", True, 0.3), Usage("worker 1", True, 0.15)])
    assert found.text == "workers wait for sums 30% of the time, but worker 1 only 15%"


def test_the_page_has_a_title_for_each_kind() -> None:
    (titles,) = re.findall(r"const LIMITS = \{(.*?)\};", answers.page().body.decode(), re.S)
    assert set(re.findall(r'(\w+): "', titles)) == set(KINDS)


class Job:
    """Two workers that wait for given fractions of each step."""

    def __init__(self) -> None:
        self.driver, self.finder = CoreDriver(), BottleneckFinder()
        self.driver.start()
        self.step, self.waited = 0, [0.0, 0.0]
        self.rates: dict[str, float] = {}  # of counters, per second

    def run(self, steps: int, seconds: int, *waiting: float, **info: Any) -> str | None:
        driver = self.driver
        for second in range(1, steps * seconds + 1):
            driver.now += 1
            if second % seconds == 0:
                self.step += 1
                self.waited = [a + b * seconds for a, b in zip(self.waited, waiting, strict=True)]
            for peer, waited in zip((b"w0", b"w1", b"s0"), (*self.waited, 0.0), strict=True):
                counters = {"waited": waited, **info}
                counters |= {name: rate * driver.now for name, rate in self.rates.items()}
                driver.send(
                    peer, Heartbeat(driver.tokens[peer], self.step, 1, 0, b"", 0.0, counters)
                )
            self.finder.add_sample(driver.core.members.everyone(), driver.now)
        found = self.finder.current(driver.now)
        return found and found.kind


@pytest.mark.parametrize("seconds", [2, 40])
def test_the_finding_follows_the_job_and_expires_when_it_stalls(seconds: int) -> None:
    job = Job()
    assert job.run(2, seconds, 0.7, 0.01) is None
    assert job.run(3, seconds, 0.7, 0.01) == "straggler"
    assert job.run(6, seconds, 0.01, 0.01) == "computation"
    assert job.finder.current(job.driver.now + seconds) is not None
    assert job.finder.current(job.driver.now + 10 + 3 * seconds) is None


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -1, "7", None, {"x": 1}])
def test_unusable_counters_are_ignored(value: Any) -> None:
    info = dict.fromkeys(("pushed", "busy_seconds", "deferred", "uplink"), value)
    assert Job().run(6, 1, 0.5, 0.5, **info) == "unclear"


@pytest.mark.parametrize(
    ("info", "kind"),
    [
        ({"trip": 0.4}, "latency"),
        ({"trip": 0.1}, "unclear"),
        ({"trip": 0.4, "missing_steps": (0,)}, "unclear"),
        ({"trip": float("inf")}, "unclear"),
        ({"trip": "far"}, "unclear"),
    ],
)
def test_a_round_trip_is_counted_once_per_step(info: Any, kind: str) -> None:
    assert Job().run(6, 1, 0.5, 0.5, **info) == kind


@pytest.mark.parametrize(
    ("info", "kind", "ending"),
    [
        ({"credit": 0}, "latency", "its credit allows in a round trip of 50 ms"),
        ({"credit": 3_000_000}, "link", "at 480 Mbit/s"),
        ({"credit": 0, "in_flight": 9_000_000}, "link", "at 480 Mbit/s"),
        ({"credit": 0, "trip": 0.0}, "link", "at 480 Mbit/s"),
        (
            {"credit": 3_000_000, "tcp": (4 << 20, 6 << 20, True), "tcp_connections": 1},
            "latency",
            "its TCP buffers allow in a round trip of 50 ms",
        ),
    ],
)
def test_a_window_is_told_from_a_link(info: Any, kind: str, ending: str) -> None:
    job = Job()
    server = job.driver.core.members.servers[0]
    server.hello = server.hello._replace(data="tcp://node2:5200")
    job.rates = {"pushed": 54e6}
    sending = {"uplink": 60e6, "trip": 0.05, "in_flight": 3_000_000}
    assert job.run(6, 1, 0.9, 0.9, **sending | info) == kind
    assert job.finder.last is not None and job.finder.last.text.endswith(ending)


@pytest.mark.parametrize(("last_load", "kind"), [(1.0, "processor"), (0.2, "link")])
def test_the_load_is_a_mean_over_the_steps(last_load: float, kind: str) -> None:
    job = Job()
    job.rates = {"pushed": 9e6, "busy_seconds": 0.5}
    job.run(3, 1, 0.9, 0.9, uplink=1e7, load=last_load)
    assert job.run(3, 1, 0.9, 0.9, uplink=1e7, load=1.0) == kind


def test_a_thread_is_busy_while_it_runs_or_waits_for_a_core(tmp_path: Path) -> None:
    file = tmp_path / "schedstat"
    file.write_text("1000000000 500000000 7")
    assert read_thread_busy_time(file) == 1.5
    file.write_text("2000000000 500000000 9")
    assert read_thread_busy_time(file) == 2.5
    before = time.thread_time()
    assert before <= read_thread_busy_time(tmp_path / "absent") <= time.thread_time()


def test_overlapping_futures_count_once() -> None:
    timer = WaitTimer(iter([3.0, 5.0, 9.0]).__next__)
    for since in (1.0, 2.0, 8.0):
        timer.add_deferred(since)
    assert timer.deferred == 5.0


def test_busy_time_is_that_of_the_busiest_thread_with_its_wait_for_a_core(tmp_path: Path) -> None:
    busy, readings = BusyTime(tmp_path), []
    for threads in ([(1, 0), (9, 0)], [(2, 2), (11, 0)], [(2, 2), (12, 0)]):
        for number, (ran, queued) in enumerate(threads):
            (tmp_path / str(number)).mkdir(exist_ok=True)
            (tmp_path / str(number) / "schedstat").write_text(f"{ran * 10**9} {queued * 10**9} 5")
        readings.append(busy.read())
    assert readings == [0, 3, 4]
    assert BusyTime(tmp_path / "absent").read() == 0
