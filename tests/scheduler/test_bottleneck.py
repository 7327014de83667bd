"""What limits a job, from given measurements and from heartbeats on virtual time."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from gradsum.proto.control import Heartbeat
from gradsum.scheduler.coordinator.bottleneck_finder import BottleneckFinder
from gradsum.scheduler.monitoring.bottleneck import Usage, classify
from gradsum.system.busy_time import BusyTime
from gradsum.worker.protocol.handle import WaitTimer

from .cast import Cast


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
    ],
)
def test_kinds(first: Any, second: Any, server: Any, expected: tuple[str, str]) -> None:
    workers = [Usage("worker 0", True, **first), Usage("worker 1", True, **second)]
    assert classify([*workers, Usage("server 0", False, **server)])[:2] == expected


class Job:
    """Two workers that wait for given fractions of each step."""

    def __init__(self) -> None:
        self.cast, self.finder = Cast(), BottleneckFinder()
        self.cast.start()
        self.step, self.waited = 0, [0.0, 0.0]

    def run(self, steps: int, seconds: int, *waiting: float, **info: Any) -> str | None:
        cast = self.cast
        for second in range(1, steps * seconds + 1):
            cast.now += 1
            if second % seconds == 0:
                self.step += 1
                self.waited = [a + b * seconds for a, b in zip(self.waited, waiting, strict=True)]
            for peer, waited in zip((b"w0", b"w1", b"s0"), (*self.waited, 0.0), strict=True):
                counters = {"waited": waited, **info}
                cast.send(peer, Heartbeat(cast.tokens[peer], self.step, 1, 0, b"", 0.0, counters))
            self.finder.add_sample(cast.core.members.everyone(), cast.now)
        found = self.finder.current(cast.now)
        return found and found.kind


@pytest.mark.parametrize("seconds", [2, 40])
def test_the_finding_follows_the_job_and_expires_when_it_stalls(seconds: int) -> None:
    job = Job()
    assert job.run(2, seconds, 0.7, 0.01) is None
    assert job.run(3, seconds, 0.7, 0.01) == "straggler"
    assert job.run(6, seconds, 0.01, 0.01) == "computation"
    assert job.finder.current(job.cast.now + seconds) is not None
    assert job.finder.current(job.cast.now + 10 + 3 * seconds) is None


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -1, "7", None, {"x": 1}])
def test_unusable_counters_are_ignored(value: Any) -> None:
    info = dict.fromkeys(("pushed", "busy_seconds", "deferred", "uplink"), value)
    assert Job().run(6, 1, 0.5, 0.5, **info) == "unclear"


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
