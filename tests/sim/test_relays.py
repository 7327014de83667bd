"""Seeds with machines: ranks push to relays, and workers, servers, relays and machines are lost."""

from __future__ import annotations

import pytest

from gradsum.proto import data, peer
from gradsum.proto.data import Frame
from gradsum.proto.plans import Machine, PlanMessage, ServerInfo
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Adopt, Attached, Extend, Records
from gradsum.server.reduce.adder import Adder
from tests.sim.build import array, header, plan, spec, values
from tests.sim.cluster import Cluster, run
from tests.sim.machines import settle, shard
from tests.sim.workload import draw

QUICK = range(40)
LONG = range(10_000, 16_000)


def run_seed(seed: int) -> Cluster:
    """A job on machines, in which members are lost."""
    return run(settle(draw(seed, losses=True), seed))


@pytest.mark.parametrize("start", QUICK[::10])
def test_l1_sums_are_exact_through_relays_and_their_losses(start: int) -> None:
    checked = sum(run_seed(seed).oracle.checked for seed in range(start, start + 10))
    assert checked > 50


def test_l4_a_new_relay_does_not_repeat_a_stable_broadcast_to_a_new_server() -> None:
    cluster = run_seed(13_450)
    assert len(cluster.machines.processes[0]) == 2 and cluster.servers[0].killed
    assert cluster.finished()


@pytest.mark.long
@pytest.mark.timeout(0)
@pytest.mark.parametrize("start", LONG[::750])
def test_l1_more_than_a_hundred_thousand_faults(start: int) -> None:
    faults = sum(run_seed(seed).network.faults for seed in range(start, start + 750))
    assert faults * len(LONG[::750]) > 100_000


@pytest.mark.parametrize(
    "start", [0, 10, *(pytest.param(n, marks=pytest.mark.long) for n in range(20, 1_000, 10))]
)
def test_l5_sums_are_exact_through_relay_shards_and_their_losses(start: int) -> None:
    seeds = range(start, start + 10)
    jobs = [shard(settle(draw(seed, losses=True), seed), seed) for seed in seeds]
    assert sum(run(job).oracle.checked for job in jobs) > 50


def test_a_server_has_one_connection_for_each_machine() -> None:
    """And not one for each of its 8,000 workers."""
    machines, each = 1_000, 8
    members = tuple((rank, 10 + rank) for rank in range(machines * each))
    described = tuple(
        Machine(n, tuple(range(each * n, each * n + each)), (ServerInfo(0, n + 1, "", "", 1.0),))
        for n in range(machines)
    )
    message = PlanMessage(
        "c",
        "j",
        1,
        members,
        (ServerInfo(0, 1, "", "", 1.0),),
        1024,
        0,
        (),
        0,
        0,
        0,
        (),
        False,
        (),
        machines=described,
    )
    plan = Plan.of(message)
    assert len(plan.peers) == machines
    assert sum(len(peer.ranks) for peer in plan.peers.values()) == machines * each
    inside = Plan.for_rank(message, 4_242)
    assert [server.incarnation for server in inside.servers] == [4_242 // each + 1]
    assert len(Plan.for_relay(message, described[7]).peers) == each


RELAY = Machine(0, (0, 1), (ServerInfo(0, 50, "", "", 1.0),))
SUM = 3.0


def taken_over() -> Engine:
    """A server that has taken over all slices of a lost one. Ranks 0 and 1 push through a relay,
    rank 2 by itself."""
    engine = Engine(bounds=Bounds(1 << 20), park_bytes=1 << 20, adder=Adder())
    engine.step(Extend(0, (spec(elements=1),)), 1.0)
    described = plan(3, 2, lost=((0, 1, 2),), machines=(RELAY,))
    engine.step(Adopt(described, 1), 1.0)
    for peer_ in (RELAY.peer, 2):
        engine.step(Attached(peer_), 1.0)
        engine.step(Records(peer_, 1, (peer.Credit(0, 1 << 20, 1 << 20),)), 1.0)
    engine.drain(1.0)
    return engine


@pytest.mark.parametrize(("used", "owed"), [(3, set()), (2, {RELAY.peer})])
def test_l2_a_relay_is_owed_what_some_of_its_ranks_lack(used: int, owed: set[int]) -> None:
    """It has version 3 itself, but would be gone with it."""
    engine = taken_over()
    engine.step(Records(RELAY.peer, 1, (peer.Report(0, 0, 3, used),)), 1.0)
    engine.step(Records(2, 1, (peer.Report(0, 0, 3, 3),)), 1.0)
    asked = {to for to, said in engine.drain(1.0).items() if peer.Fetch(0, 0, 3) in said}
    assert asked == ({2} if owed else set()), "the first that has the sum is asked"
    if owed:
        given = header(data.GIVEN, 1, 3, array(SUM), members=3, present=3)
        engine.step(Frame(2, given, memoryview(array(SUM))), 1.0)
        sums = engine.transmit(1.0)
        assert [(sum_.peer, values(sum_.payload)) for sum_ in sums] == [(RELAY.peer, [SUM])]
    slot = engine.state.slots[0, 0]
    assert slot.base == 3
    assert (set() if slot.done is None else slot.done.owed) == owed
