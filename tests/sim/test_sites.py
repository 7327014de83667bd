"""Seeds with sites: a relay's shards run on several machines, and inherit from each other (L8)."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from gradsum.proto import peer
from gradsum.proto.plans import Machine, ServerInfo
from gradsum.scheduler.plan import pools
from gradsum.scheduler.plan.levels import pass_on_stripes
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.transfer.flow_control import ASSUMED_RATE
from gradsum.scheduler.transfer.window import DEPTH, compute_window
from gradsum.server.protocol.events import Adopt
from gradsum.worker.protocol import events as working
from tests.sim import coordinator
from tests.sim.build import OneServer, OneWorker, array, plan, spec, values
from tests.sim.cluster import Cluster, run
from tests.sim.machines import place_in_sites
from tests.sim.workload import draw


def run_seeds(start: int, count: int, **options: object) -> list[Cluster]:
    jobs = (place_in_sites(draw(seed, losses=True), seed) for seed in range(start, start + count))
    return [run(replace(job, **options)) for job in jobs]


def mark_long(starts: range) -> list:
    return [pytest.param(start, marks=pytest.mark.long) for start in starts]


@pytest.mark.parametrize("start", [0, 10, 20, *mark_long(range(30, 3_000, 10))])
def test_l8_sums_are_exact_when_the_machines_of_sites_are_lost(start: int) -> None:
    clusters = run_seeds(start, 10)
    assert sum(cluster.oracle.checked for cluster in clusters) > 50
    assert any(cluster.machines.retired for cluster in clusters)


def test_l8_a_shard_takes_the_same_slices_over_before_and_after_a_fence() -> None:
    (cluster,) = run_seeds(1821, 1)
    assert len(cluster.machines.processes[1]) == 2  # it is a replacement
    assert cluster.coordinator.plan.machines[0].heir == 1 and cluster.finished()


def test_l5c_a_renumbered_shard_declares_its_absent_ranks_again() -> None:
    (cluster,) = run_seeds(157, 1)
    assert 0 in cluster.machines.retired and cluster.coordinator.plan.machines[0].number == 1


@pytest.mark.parametrize("start", [0, *mark_long(range(10, 300, 10))])
def test_l8_an_heir_connects_to_the_servers_of_its_new_stripes(start: int, monkeypatch) -> None:
    """Two servers count as many here, so a shard knows only some of them (C6)."""

    def describe(number: int, *fields: object) -> ServerInfo:
        return ServerInfo(number, *fields, machine=f"machine {number // 2}")

    monkeypatch.setattr(pools, "FEW_SERVERS", 1)
    monkeypatch.setattr(coordinator, "ServerInfo", describe)
    assert sum(cluster.oracle.checked for cluster in run_seeds(start, 10)) > 50


def make_shard(number: int, ranks: tuple[int, ...], shard: int = 0, shards: int = 1) -> Machine:
    relay = ServerInfo(0, 50 + number, "", "", 1.0)
    return Machine(number, ranks, (relay,), shard=shard, shards=shards)


def serve(*shards: Machine) -> OneServer:
    """Return a deterministic server of one number, with these relay shards attached."""
    server = OneServer(spec(elements=1), workers=0)
    described = plan(6, epoch=2, fence=1, deterministic=True, machines=shards)
    server.step(Adopt(described, 0))
    for shard in shards:
        server.told[shard.peer] = []
        server.attach(shard.peer)
    return server


ADDENDS = (1e8, -1e8, 1.0)  # in float32, only this order and its first two swapped give 1


@pytest.mark.parametrize("numbers", list(itertools.permutations(range(3))))
def test_s6_relays_are_added_in_the_order_of_their_ranks_whichever_came_first(numbers) -> None:
    shards = [make_shard(number, (2 * i, 2 * i + 1)) for i, number in enumerate(numbers)]
    server = serve(*shards)
    for shard, addend in reversed(list(zip(shards, ADDENDS, strict=True))):
        server.push(shard.peer, 1, array(addend))
    assert [values(frame.payload) for frame in server.sums] == [[1.0]] * 3


def test_l8_an_heir_takes_the_turn_of_the_lost_shard() -> None:
    lost, heir = make_shard(0, (0, 1), 0, 2), make_shard(3, (0, 1), 1, 2)
    second, third = make_shard(1, (2, 3)), make_shard(2, (4, 5))
    server = serve(lost, second, third, heir)
    server.push(third.peer, 1, array(ADDENDS[2]))
    server.push(second.peer, 1, array(ADDENDS[1]))
    message = pass_on_stripes(server.engine.plan.message, lost.number, heir.shard, 1)
    server.step(Adopt(Plan.of(message._replace(epoch=3)), 0))
    server.push(heir.peer, 1, array(ADDENDS[0]))
    sums = {frame.peer: values(frame.payload) for frame in server.sums}
    assert sums == {heir.peer: [1.0], second.peer: [1.0], third.peer: [1.0]}


def test_f7_the_window_of_a_rank_covers_the_round_trip_beyond_its_relay() -> None:
    worker = OneWorker(started=False)
    message = plan(machines=(make_shard(0, (0, 1)),)).message
    worker.step(working.Adopt(Plan.for_rank(message, 0)))
    worker.connect()
    links = worker.core.links
    before, rate = links.queue.window, ASSUMED_RATE
    assert before == pytest.approx(2 * compute_window(1024, 1, rate, 0.0))
    for onward in (0.06, 0.01, -1.0, float("nan"), float("inf")):
        worker.tell(0, peer.Ping(onward))
        assert links.queue.window == pytest.approx(before + DEPTH * rate * 0.06)
