"""Wide plans (E8a, E8b, C6): which servers a shard uses, and who judges their reachability."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradsum.proto.control import MemberReport
from gradsum.proto.plans import Machine, PlanMessage, ServerInfo
from gradsum.scheduler.coordinator.members.reachability import find_partitions, is_isolated
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import Policy, make_shard_route
from gradsum.scheduler.plan.pools import order_servers, weigh_part
from gradsum.scheduler.plan.table import KEY_STRIDE, Table, TensorSpec
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.server.relay.core import RelayCore
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.events import Adopt, Extend

SLICE = 256 << 10


def make_servers(machines: int, each: int) -> tuple[ServerInfo, ...]:
    count = machines * each
    return tuple(ServerInfo(n, 100 + n, "", "", 1 / count, f"m{n // each}") for n in range(count))


def make_plan(machines: int = 32, each: int = 8, /, **changes) -> Plan:
    members = tuple((rank, 1000 + rank) for rank in range(machines * 8))
    servers = make_servers(machines, each)
    message = PlanMessage("c", "j", 1, members, servers, SLICE, 0, (), 0, 0, 0, (), False, ())
    return Plan.of(message._replace(**changes))


def make_spec(name: str, nbytes: int, shard: int | None = None) -> TensorSpec:
    policy = Policy()
    if shard is not None:
        policy = Policy(route=make_shard_route(shard, 8), ranks=tuple(range(shard, 256, 8)))
    return TensorSpec(name, "bfloat16", "bfloat16", (nbytes // 2,), policy)


def make_table(specs) -> Table:
    table = Table()
    table.extend(0, specs)
    return table


CHUNKS = [make_spec(f"chunk {number}", 16 << 20, number % 8) for number in range(2000)]
SMALL = [make_spec(f"small {number}", 4) for number in range(12)]


@pytest.mark.parametrize(("machines", "each"), [(1, 8), (2, 4), (32, 1)])
def test_e8a_few_servers_or_one_on_each_machine_are_not_divided(machines, each):
    plan, table = make_plan(machines, each), make_table([*CHUNKS[:3], *SMALL])
    unplaced = tuple(info._replace(machine="") for info in plan.servers)
    assert not plan.is_wide
    assert plan.list_initial_servers(0) == list(range(machines * each))
    assert plan.layout(table).units == make_plan(servers=unplaced).layout(table).units


def test_e8a_a_spare_neither_makes_a_plan_wide_nor_changes_its_order():
    spare = ServerInfo(99, 5, "", "", 0.0, "m0")
    assert order_servers((*make_servers(2, 4), spare)) == ()
    assert order_servers((*make_servers(3, 3), spare)) == (0, 3, 6, 1, 4, 7, 2, 5, 8)


@settings(deadline=None)
@given(
    st.lists(st.tuples(st.floats(0.01, 9), st.sampled_from("abc")), min_size=9, max_size=30),
    st.integers(1, 40),
)
def test_e8a_all_parts_together_give_each_server_its_share(entries, count):
    weights = [weight for weight, _ in entries]
    order = order_servers([ServerInfo(0, 1, "", "", *entry) for entry in entries])
    parts = [weigh_part(weights, order, index, count) for index in range(count)]
    assert len(set(map(sum, parts))) == 1
    for server, weight in enumerate(weights):
        share = sum(part[server] / sum(part) for part in parts) / count
        assert share == pytest.approx(weight / sum(weights))
    assert sum(weight > 0 for part in parts for weight in part) < len(weights) + count


def test_e8a_the_shards_of_32_machines_load_all_servers_equally():
    loads = Counter()
    for unit in make_plan().layout(make_table(CHUNKS[:400])).units.values():
        servers = [slice_.server for slice_ in unit.slices]
        assert set(servers) == set(range(unit.key % 8, 256, 8))
        loads.update(servers)
    assert set(loads.values()) == {400 * 64 // 256}


def test_e8a_the_other_servers_inherit_when_a_whole_pool_is_lost():
    table = make_table(CHUNKS[:40])
    before = make_plan(2).layout(table).units
    after = make_plan(2, lost=((3, 40, 16), (11, 40, 16))).layout(table).units
    for key, unit in after.items():
        if key % 8 == 3:
            assert {slice_.server for slice_ in unit.slices} == set(range(16)) - {3, 11}
            assert unit.find_moved() == list(range(64))
        else:
            assert unit == before[key]


def test_e8b_small_sums_keep_to_few_servers_and_large_ones_use_all():
    units = make_plan().layout(make_table([*SMALL, make_spec("large", 256 * SLICE)])).units
    assert [units[key].slices[0].server for key in range(12)] == [0] * 8 + [1] * 4
    assert sorted(slice_.server for slice_ in units[12].slices) == list(range(256))


def start(core: Core, plan: Plan, specs) -> Core:
    core.step(Extend(0, tuple(specs)), 0.0)
    core.step(Adopt(plan), 0.0)
    return core


def test_c6_a_rank_of_32_machines_uses_34_of_256_servers():
    """The table also has a large tensor from before the last fence, which it no longer uses."""
    specs = [*CHUNKS, *SMALL, make_spec("earlier", 1 << 30)]
    core = start(Core(5, bounds=Bounds(), heartbeat=0.5), make_plan(), specs)
    links = core.links.by_peer
    assert not links
    for key in [*range(5, 2000, 8), *range(2000, 2012)]:
        core.operations.stream(key)
    assert links.keys() == {0, 1, *range(5, 256, 8)}
    assert (links[13].lane.share, links[0].lane.share) == (1 / 32, 1 / 256)

    core.step(Adopt(make_plan(epoch=2, lost=((13, len(specs), 256),))), 1.0)
    reported = {(key, core._failover._owners[key, n]) for key, n in core._failover.unanswered}
    assert {key for key, _ in reported} == {*range(5, 2000, 8), 2012}
    heirs = {server for key, server in reported if key == 2012}
    assert len(heirs) == 16
    assert links.keys() == {0, 1, *range(5, 256, 8), *heirs} - {13}
    assert links[21].lane.share == 1 / 32


def test_c6_a_relay_shard_of_32_machines_uses_32_of_256_servers():
    relay = (ServerInfo(0, 9, "", "", 1.0),)
    machines = tuple(
        Machine(n, tuple(range(n // 8 * 8, n // 8 * 8 + 8)), relay, (), n % 8, 8)
        for n in range(256)
    )
    plan = make_plan(machines=machines)
    specs = [make_spec("model", 1 << 30), *SMALL, *CHUNKS[:8], make_spec("odd", 1000 * SLICE + 2)]
    core = start(RelayCore(machines[11].peer, bounds=Bounds(), heartbeat=0.5), plan, specs)
    assert core.links.by_peer.keys() == set(range(3, 256, 8))
    loads = Counter()
    for unit in core.operations.layout.units.values():
        assert {slice_.server % 8 for slice_ in unit.slices} == {unit.policy.stripe}
        if unit.key % KEY_STRIDE == 0:
            loads.update(slice_.server for slice_ in unit.slices)
    assert set(loads.values()) == {16}
    assert not Plan.for_rank(plan.message, 0).is_wide


def make_member(used, silent):
    return SimpleNamespace(report=MemberReport(silent=dict.fromkeys(silent, 11.0), servers=used))


@pytest.mark.parametrize(("cut_off", "evict_server"), [(1, False), (2, False), (3, True)])
def test_e9a_only_the_members_that_use_a_server_count(cut_off, evict_server):
    users = [make_member((0, 1), [1] if rank < cut_off else []) for rank in range(4)]
    others = [make_member((0, 2), []) for _ in range(28)]
    servers = {number: SimpleNamespace(busy=False, back=0.0) for number in range(3)}
    (found,) = find_partitions([*users, *others], servers, 10.0, 100.0)
    assert (found.server, len(found.members), found.evict_server) == (1, cut_off, evict_server)


def test_e9a_a_member_that_hears_none_of_its_servers_is_no_witness_against_a_spare():
    assert is_isolated(make_member((4, 5), [4, 5]))
    assert not is_isolated(make_member((4, 5), [4]))
    assert not is_isolated(make_member((4,), [4]))
    assert not is_isolated(make_member(None, [4, 5]))
