"""What the page shows of the last minutes, and of the tensors."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest

from gradsum.proto.control import Register
from gradsum.scheduler.coordinator.job_meter import MAX_POINTS, JobMeter, Point
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.snapshots import TensorList
from gradsum.scheduler.coordinator.status import answers
from gradsum.scheduler.plan.policy import BROADCAST, Policy

from .driver import CoreDriver, hello, spec


def worker(rank: int, step: int, step_time: float, waited: float, heard: float) -> Member:
    info = {"waited": waited}
    return Member(hello(), rank, rank, b"", b"", heard, step=step, step_time=step_time, info=info)


def test_a_point_has_the_usual_and_the_slowest_worker_and_the_part_that_is_waiting() -> None:
    meter = JobMeter()
    meter.add_sample([worker(9, 0, 0.0, 0.0, 6.0)], 9.0, 9.0)
    assert not meter.points
    first = [worker(0, 5, 0.2, 1.0, 7.0), worker(1, 5, 0.4, 2.0, 7.5), worker(2, 4, 0.3, 0.0, 7.0)]
    meter.add_sample(first, 10.0, 10.0)
    then = [worker(0, 9, 0.2, 1.5, 8.0), worker(1, 9, 0.4, 2.05, 8.0), worker(3, 8, 0.3, 9.0, 8.0)]
    meter.add_sample(then, 11.0, 11.0)
    before, second = meter.points
    assert before == Point(10.0, 5, 0.3, 0.4, None)
    assert second[:4] == (11.0, 9, 0.3, 0.4)
    assert second.waiting is not None
    assert abs(second.waiting - 0.3) < 1e-9, "of the workers that were there before"


def test_a_worker_that_was_replaced_begins_anew_and_old_points_go() -> None:
    meter = JobMeter()
    for second in range(MAX_POINTS + 5):
        meter.add_sample([worker(0, second, 0.1, 500.0 - second, second)], second, second)
    assert len(meter.points) == MAX_POINTS
    assert meter.points[-1].waiting is None


def test_the_largest_tensors_come_first() -> None:
    driver, tensors = CoreDriver(pack_bytes=1000, slice_bytes=1 << 20), TensorList()
    assert tensors.get_rows(driver.core.job) == []
    driver.start()
    names = [spec("small", 10, pack="opt"), spec("large", 1 << 20), spec("other", 11, pack="opt")]
    for rank in (b"w0", b"w1"):
        driver.send(rank, Register(1, "", tuple(names), True))
    rows = tensors.get_rows(driver.core.job)
    assert [(row["name"], row["bytes"], row["slices"]) for row in rows] == [
        ("large", 4 << 20, 4),
        ("other", 44, 1),
        ("small", 40, 1),
    ]
    assert rows[0]["type"] == "float32[1048576]"
    assert tensors.get_rows(driver.core.job) is rows, "made once"


def test_broadcasts_are_not_among_the_largest_tensors() -> None:
    driver = CoreDriver()
    driver.start()
    weights = spec("broadcast/0/weight", 1 << 20)._replace(policy=Policy(BROADCAST, root=0))
    for rank in (b"w0", b"w1"):
        driver.send(rank, Register(1, "", (weights, spec("adapter", 10)), True))
    assert driver.core.status()["tensors"] == 2
    assert [row["name"] for row in TensorList().get_rows(driver.core.job)] == ["adapter"]


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js to run the page's script")
def test_the_page_draws_no_traffic_to_an_idle_server_or_another_machines_relay() -> None:
    script = answers.page().body.decode().partition("<script>")[2].partition("\nfind(")[0]
    browser = """
        const element = tag => ({tag, children: [], setAttribute() {},
          append(...children) { this.children = children; },
          replaceChildren(...children) { this.children = children; }});
        const svg = element("svg"), location = {search: ""};
        const document = {getElementById: () => svg, createElementNS: (_, tag) => element(tag)};
    """
    drawing = """
        const member = (role, up, more) => ({role, name: role, here: true, up, down: up, ...more});
        const workers = [0, 1].map(rank => member("worker", 9, {rank}));
        const relays = [0, 1].map(rank => member("relay", 9, {ranks: [rank]}));
        for (const between of [[], relays]) {
          topology([...workers, ...between, member("server", 18), member("server", 0)]);
          console.log(svg.children.filter(child => child.tag === "path").length,
                      JSON.stringify(svg).match(/idle/g)?.length);
        }
    """
    drawn = subprocess.check_output(
        ["node"], input=browser + script + drawing, text=True, timeout=60
    )
    assert drawn.splitlines() == ["2 1", "4 1"], "links, and idle members"


def test_the_page_loads_nothing_from_elsewhere() -> None:
    answer = answers.page()
    text = answer.body.decode()
    policy = answer.headers["Content-Security-Policy"]
    assert policy.startswith("default-src 'none'; script-src 'sha256-")
    assert "unsafe" not in policy
    assert set(re.findall(r"https?://[^\"']*", text)) == {"http://www.w3.org/2000/svg"}
    assert "innerHTML" not in text
    assert not re.search(r"\b(src|href|style|on\w+)=", text)
