"""Which ranks time the sums of ``compression="auto"``, and what those put on the links."""

import pytest

from gradsum.proto.plans import Machine, PlanMessage, ServerInfo
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import Table, TensorSpec
from gradsum.scheduler.transfer.link_rate import Load
from gradsum.worker.calls.timed_sums import find_load, list_senders

SLICE = 1 << 18
RELAY = (ServerInfo(0, 99, "", "", 1.0),)


def make_plan(workers, servers, relays=(), shards=1):
    """Return a plan and the ranks' machines. Each letter is a machine."""
    infos = tuple(ServerInfo(n, n + 1, "", "", 1.0, name) for n, name in enumerate(servers))
    machines = tuple(
        Machine(number * shards + shard, ranks, RELAY, shard=shard, shards=shards)
        for number, ranks in enumerate(relays)
        for shard in range(shards)
    )
    members = tuple((rank, 50 + rank) for rank in range(len(workers)))
    plan = PlanMessage("c", "job", 1, members, infos, SLICE, 0, (), 0, 0, 0, (), False, ())
    return plan._replace(machines=machines), dict(enumerate(workers))


def measure(plan, machines, slices):
    table = Table()
    key = table.append(TensorSpec("t", "int32", "int32", (slices * SLICE // 4,), Policy()))
    senders = list_senders(plan, machines)
    load = find_load(plan, table, key, [rank for ranks in senders for rank in ranks], machines)
    return senders, Load(*(nbytes / SLICE for nbytes in load[:3]), load.depth)


def test_without_relays_every_rank_sends_a_copy():
    assert measure(*make_plan("aabb", "x"), 4) == ([[0, 1], [2, 3]], (16, 8, 32, 4))


@pytest.mark.parametrize("shards", [1, 3])
def test_one_rank_stands_for_a_relay(shards):
    plan, machines = make_plan("aabb", "ab", [(0, 1), (2, 3)], shards)
    assert measure(plan, machines, 12) == ([[0], [2]], (12, 12, 12, 6))


def test_a_site_has_one_link():
    plan, machines = make_plan("abcd", "abcd", [(0, 1), (2, 3)], shards=2)
    assert measure(plan, machines, 8) == ([[0], [2]], (8, 8, 8, 2))


def test_a_rank_that_has_run_out_of_data_sends_nothing():
    plan, machines = make_plan("aabb", "x", [(0, 1), (2, 3)])
    del machines[0]
    assert measure(plan, machines, 1) == ([[1], [2]], (2, 1, 4, 1))
