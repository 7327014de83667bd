"""Wide plans (E8a, C6): processes connect only to the servers that they use, and sums are exact."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from gradsum.proto.plans import ServerInfo
from gradsum.scheduler.plan import pools
from gradsum.scheduler.plan.policy import Policy, make_shard_route
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.protocol.used_servers import UsedServers
from tests.sim import coordinator
from tests.sim.cluster import Cluster, Hang, run
from tests.sim.confirming_core import ConfirmingCore
from tests.sim.machines import settle, shard
from tests.sim.running import running
from tests.sim.workload import Job, draw


@pytest.fixture
def place_servers(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Return a function that puts the servers of all further jobs on machines, so many on each."""

    def place(each: int) -> None:
        def describe(number: int, *fields: object) -> ServerInfo:
            return ServerInfo(number, *fields, machine=f"machine {number // each}")

        monkeypatch.setattr(coordinator, "ServerInfo", describe)

    return place


def add_routes(job: Job) -> Job:
    """Give some sums a shard route, whatever their ranks. Most shards then have no tensor."""
    rng = random.Random(job.seed ^ 0x51DE)

    def route(spec: TensorSpec) -> TensorSpec:
        count = rng.choice((1, 2, 3, 8))
        if spec.policy.kind != "sum" or rng.random() < 0.3:
            return spec
        route = make_shard_route(rng.randrange(count), count)
        return spec._replace(policy=spec.policy._replace(route=route))

    job.early = [route(spec) for spec in job.early]
    job.late = [(window, route(spec)) for window, spec in job.late]
    return job


KINDS: dict[str, Callable[[int], Job]] = {
    "direct": lambda seed: add_routes(draw(seed, losses=True)),
    "relays": lambda seed: add_routes(settle(draw(seed, losses=True), seed)),
    "relay shards": lambda seed: add_routes(shard(settle(draw(seed, losses=True), seed), seed)),
    "running values": lambda seed: running(seed, losses=True),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "start", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(12, 240, 12))]
)
def test_c6_sums_are_exact_under_faults_and_losses(kind, start, place_servers, monkeypatch):
    """Two servers count as many here, and few slices as too many to list."""
    monkeypatch.setattr(pools, "FEW_SERVERS", 1)
    monkeypatch.setattr("gradsum.scheduler.plan.slicing.MAX_LISTED", 6)
    place_servers(2)
    jobs = [job for job in map(KINDS[kind], range(start, start + 12)) if job.servers > 1]
    assert sum(run(job).oracle.checked for job in jobs) > 0


@pytest.mark.parametrize("kind", ["direct", "relay shards"])
@pytest.mark.parametrize(
    "start", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(8, 240, 8))]
)
def test_c6_no_sum_needs_a_connection_that_only_join_opens(kind, start, place_servers, monkeypatch):
    """All ranks have equally much data here, so no server needs to hear of a ``join()``."""
    monkeypatch.setattr(pools, "FEW_SERVERS", 1)
    monkeypatch.setattr(UsedServers, "add_all", lambda self: None)
    place_servers(2)
    jobs = [job for job in map(KINDS[kind], range(start, start + 8)) if job.servers > 1]
    for job in jobs:
        job.last = (job.windows,) * job.workers
    assert sum(run(job).oracle.checked for job in jobs) > 0


class CountingCore(ConfirmingCore):
    """Records the servers that it has had links to, until its data ends."""

    used: set[int]

    def _declare_absent(self, ranks):
        self.used = set(self.links.by_peer)
        super()._declare_absent(ranks)


def make_machines(machines: int, gpus: int, failures=()) -> Job:
    """Return a job with a server for each rank, a large sum of each shard and two small ones."""
    size = machines * gpus
    job = Job(
        seed=1,
        workers=size,
        servers=size,
        window=2_000,
        skew=2_000,
        park=100_000,
        deterministic=False,
        slice_bytes=64,
        weights=(1.0,) * size,
        ahead=1,
        chaos=0.5,
        last=(6,) * size,
        faults="late",
        failures=failures,
    )
    for index in range(gpus):
        policy = Policy(route=make_shard_route(index, gpus), ranks=tuple(range(index, size, gpus)))
        job.early.append(TensorSpec(f"shard {index}", "float32", "float32", (100,), policy))
    job.early += [TensorSpec(name, "float32", "float32", (1,), Policy()) for name in "ab"]
    return job


def list_used(cluster: Cluster) -> list[set[int]]:
    return [worker.core.used for worker in cluster.workers]


def test_c6_a_rank_connects_to_one_server_of_each_machine_and_one_for_small_sums(place_servers):
    place_servers(4)
    cluster = run(make_machines(3, 4), CountingCore)
    assert list_used(cluster) == [{0, *range(rank % 4, 12, 4)} for rank in range(12)]
    assert cluster.oracle.checked >= 12 * 3 * 6


def test_c6_the_loss_of_a_server_adds_no_connections_for_shards(place_servers):
    place_servers(4)
    cluster = run(make_machines(3, 4, failures=((0.3, 5),)), CountingCore)
    assert cluster.servers[5].killed
    for rank, used in enumerate(list_used(cluster)):
        assert used == {0, *range(rank % 4, 12, 4)} - {5}
    assert cluster.oracle.checked >= 12 * 3 * 6


def test_e7_a_rank_without_data_tells_servers_that_it_has_never_used(place_servers, monkeypatch):
    """The others' later sum goes to all servers, which would wait for that rank."""
    place_servers(3)

    def make_job() -> Job:
        job = make_machines(3, 3)
        job.last = (1, *[2] * 8)
        job.late = [(2, TensorSpec("later", "float32", "float32", (160,), Policy(), 2))]
        return job

    run(make_job())
    monkeypatch.setattr(UsedServers, "add_all", lambda self: None)
    with pytest.raises(Hang):
        run(make_job())
