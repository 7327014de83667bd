"""Real jobs with each kind of limit, and what the coordinator says of them."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from gradsum.deploy.service.queries import ask
from tests.chaos.faults import Fault, Rule
from tests.chaos.proxy import TOLD, Proxy
from tests.support.daemons import START, Daemons
from tests.support.polling import until

pytestmark = pytest.mark.long

WORKER = str(Path(__file__).with_name("limited_worker.py"))
RIVAL = "import time\nend = time.monotonic() + 120\nwhile time.monotonic() < end: pass"
FRONT_ENDS = pytest.mark.parametrize("front_end", ["push_pull", "ddp"])


@pytest.fixture
def daemons(tmp_path: Path) -> Iterator[Daemons]:
    with closing(Daemons(tmp_path, GRADSUM_TRANSPORT="tcp")) as found:
        yield found.start(2, 0, 1)


def measure(
    daemons: Daemons, front_end: str, elements: int, *pauses: float, **env: str
) -> dict[str, Any]:
    """Run a job, and return its bottleneck once the first steps have stopped dominating."""
    words = [sys.executable, WORKER, str(daemons.folder / "stop"), front_end, str(elements)]
    place = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2", **env}
    ranks = [daemons.spawn([*words, *map(str, pauses)], RANK=r, **place) for r in "01"]
    deadline, seen = time.monotonic() + START, 0
    while time.monotonic() < deadline:
        assert all(rank.running for rank in ranks), [rank.err for rank in ranks]
        found = ask(daemons.address, START)["bottleneck"]
        seen += found is not None
        if found is not None and seen > 7:
            print(found)
            return dict(found)
        time.sleep(1.0)
    pytest.fail("no bottleneck was measured")


@FRONT_ENDS
def test_computation(daemons: Daemons, front_end: str) -> None:
    daemons.add_server()
    assert measure(daemons, front_end, 1000, 0.3, 0.3)["kind"] == "computation"


@FRONT_ENDS
def test_a_straggler(daemons: Daemons, front_end: str) -> None:
    daemons.add_server()
    found = measure(daemons, front_end, 1000, 0.02, 0.33)
    assert (found["kind"], found["member"]) == ("straggler", "worker 1")


@FRONT_ENDS
def test_a_slow_link(daemons: Daemons, front_end: str) -> None:
    with closing(Proxy()) as proxy:
        server = daemons.add_server("--advertise", TOLD)
        proxy.listen(*{port for _, port in server.ports})
        proxy.rules(Rule(Fault(rate=5e6)))
        assert measure(daemons, front_end, 750_000, 0.02, 0.02)["kind"] == "link"


def test_latency_is_not_taken_for_bandwidth(daemons: Daemons) -> None:
    with closing(Proxy()) as proxy:
        server = daemons.add_server("--advertise", TOLD)
        proxy.listen(*{port for _, port in server.ports})
        proxy.rules(Rule(Fault(latency=0.1)))
        assert measure(daemons, "push_pull", 1000, 0.02, 0.02)["kind"] == "latency"


@pytest.mark.parametrize(
    ("elements", "pauses", "kind", "members"),
    [
        (1000, (0.3, 0.3), "computation", {""}),
        (1000, (0.02, 0.33), "straggler", {"worker 1"}),
        (750_000, (0.02, 0.02), "link", {"relay 0", "server 0"}),
    ],
)
def test_behind_a_relay(
    daemons: Daemons, elements: int, pauses: tuple[float, float], kind: str, members: set[str]
) -> None:
    with closing(Proxy()) as proxy:
        server = daemons.add_server("--advertise", TOLD)
        proxy.listen(*{port for _, port in server.ports})
        proxy.rules(Rule(Fault(rate=5e6)))
        daemons.gradsum("server", "--relay", "--coordinator", daemons.address)
        found = measure(daemons, "push_pull", elements, *pauses, GRADSUM_LOCAL="relay")
        assert ask(daemons.address, START)["relays"][0]["ranks"]
    assert found["kind"] == kind and found["member"] in members


@FRONT_ENDS
def test_a_server_without_enough_processor_time(daemons: Daemons, front_end: str) -> None:
    """The server has a low priority on a core that another process keeps busy.

    Both run in this process's session, because Linux compares priorities only within one.
    """
    pinned = ["taskset", "-c", str(max(os.sched_getaffinity(0)))]
    server = [sys.executable, "-m", "gradsum", "server", "--shards=1"]
    server += ["--coordinator", daemons.address]
    with ExitStack() as stack:
        for words in (["nice", "-n", "10", *server], [sys.executable, "-c", RIVAL]):
            process = stack.enter_context(subprocess.Popen([*pinned, *words]))
            stack.callback(process.kill)
            until(lambda: ask(daemons.address, START)["servers"], START, "the server registers")
        found = measure(daemons, front_end, 1_000_000, 0.0, 0.0)
    assert (found["kind"], found["member"]) == ("server", "server 0")
