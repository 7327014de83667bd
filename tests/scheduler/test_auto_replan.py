"""What a job changes by itself as it measures its links: the slice size, by planned epochs."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.proto.control import Heartbeat
from gradsum.proto.plans import Fence, PlanMessage

from .driver import CoreDriver, hello, spec

MB = 1e6
HOSTS = ("a", "b", "c")


class Job:
    """Three workers on machines a to c with a server each, and CPU machines x and y. name: of all
    these machines, if they have one in common."""

    def __init__(self, name: str = "", **config: Any) -> None:
        self.driver = CoreDriver(workers=3, servers=5, **config)
        for index, (peer, host) in enumerate(zip(self.driver.server_peers, "abcxy", strict=True)):
            self.driver.send(peer, hello("server", index, host=name or host, machine=name and host))
        for rank, (peer, host) in enumerate(zip(self.driver.worker_peers, "abc", strict=True)):
            self.driver.send(peer, hello("worker", rank, host=name or host, machine=name and host))
        self.driver.acknowledge()
        for peer in self.driver.worker_peers:
            self.driver.register(peer, 1, spec("a", 8_000_000))
        self.step = 0
        self.load = 0.2
        self.driver.clear()

    def beat(self, **capacities: Any) -> None:
        """Heartbeats of everybody, with the capacity of the host's link; 0: not measured."""
        self.step += 1
        self.driver.now += 0.5
        peers = [*self.driver.server_peers, *self.driver.worker_peers]
        for peer, host in zip(peers, "abcxyabc", strict=True):
            info = {"uplink": capacities[host], "capacity": capacities[host]}
            info["pushed"] = int(self.driver.now * 16 * MB)
            info["load"] = self.load if host == "x" else 0.2
            step = self.step if peer.startswith(b"w") else 0
            beat = Heartbeat(self.driver.tokens[peer], step, 1, 0, b"", 0.0, info)
            self.driver.send(peer, beat)

    def last(self, seconds: float, **capacities: Any) -> None:
        """The same for some time."""
        for _ in range(int(seconds / 0.5) + 1):
            self.beat(**capacities)

    def fences(self) -> int:
        return len(self.driver.got(b"w0", Fence))

    def plan(self) -> PlanMessage:
        """All pass the fence that was asked for; what they go on with."""
        plan = self.driver.pass_fence(self.step)
        self.step = plan.step
        self.driver.clear()
        return plan


def test_the_senders_own_rates_move_no_shares() -> None:
    """Under the window they all report the pace of the slowest link; see test_shares.py."""
    job = Job()
    job.last(20.0, **dict.fromkeys("abc", 50 * MB), x=2 * MB, y=2 * MB)
    assert job.fences() == 0


def test_slices_grow_where_a_machines_processors_are_busy_and_stay_large() -> None:
    job, sizes = Job(auto_slices=True), []
    for load, rate in (0.5, 20), (0.5, 60), (1.0, 60), (0.8, 70), (0.1, 20):
        job.load = load
        job.last(5.0, **dict.fromkeys("abcxy", rate * MB))
        sizes.append(job.plan().slice_bytes if job.fences() else sizes[-1])
    assert sizes == [128 << 10, 128 << 10, 512 << 10, 512 << 10, 512 << 10]


@pytest.mark.parametrize("deterministic", [False, True])
def test_a_small_step_changes_the_slices_unless_the_job_is_deterministic(deterministic):
    job = Job(auto_slices=True, deterministic=deterministic)
    job.step = 1
    for peer in job.driver.worker_peers:
        job.driver.send(peer, Heartbeat(job.driver.tokens[peer], 1, 1, 0, b"", 0.0, {"burst": 1e5}))
    if deterministic:
        assert (job.fences(), job.driver.core.status()["slice_bytes"]) == (0, 1 << 20)
    else:
        assert job.plan().slice_bytes == 16 << 10
