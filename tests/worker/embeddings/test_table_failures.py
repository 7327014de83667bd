"""Hosted tables under simulated faults, with planted bugs that the simulation must find."""

import random

import numpy as np
import pytest
import torch
from torch.testing import assert_close

from gradsum.errors import PeerLost
from gradsum.proto.tables import SHARDS, Open, Store, TableSpec
from gradsum.scheduler.plan import table_placement as placement
from gradsum.server.tables.engine import TableEngine
from gradsum.worker.embeddings import creation, replicas, resharding
from gradsum.worker.embeddings.table import Gradient
from tests.worker.tables import DIM, World, draw_ids, make_table

RANKS, STEPS = 3, 30


def train(world, between=lambda table, step: None, **settings):
    """Return each rank's lookups, norms and final rows. Gradients depend on the rows read."""

    def work(client):
        rank, seen = client.session.rank, []
        module = make_table(client, optimizer="sparse_adam", replicas=2)
        table, batches = (
            module._table,
            [draw_ids(rank, s).unique().numpy() for s in range(STEPS + 1)],
        )
        for step in range(STEPS):
            seen.append(rows := table.look_up(batches[step]))
            if step % 3:
                table.prefetch(batches[step + 1])
            gradient = Gradient(batches[step], rows + rank)
            if step % 4 == 0:
                seen.append(np.array(table.start_norm(gradient, 1.0, 2.0)()))
            table.step(gradient, 1 / RANKS, 0.1)
            if rank == 0:
                between(table, step)
        return [torch.from_numpy(each) for each in seen], module.fetch_weight()

    return world.run(RANKS, work, **settings)


@pytest.fixture(scope="module")
def expected():
    return train(World(2))


def simulate(seed, monkeypatch):
    """Kill servers and cut connections at random messages, but one server's at a time."""
    monkeypatch.setattr(resharding, "MOVE_BYTES", 10_000)  # a replacement takes several steps
    monkeypatch.setattr(resharding, "_RETRY_SECONDS", 0)
    world, dice, faults = World(2 + seed % 3, seed), random.Random(seed), []
    state = {"target": None, "countdown": 0, "generation": -1}

    def before_delivery(message):
        state["countdown"] -= 20 if isinstance(message, Store | Open) else 1
        if state["target"] and state["countdown"] <= 0:
            server, state["target"] = state["target"], None
            wires = [wire for wire in world.wires.values() if wire.server == server]
            if wires and dice.random() < 0.4:
                world.cut(dice.choice(wires))
            else:
                world.kill(server)
                world.start()
            faults.append(server)

    def between(table, step):
        with table.settle(), world.lock:
            slots = table.placement.slots
            in_use = {each for holders in table.placement.replicas.holders for each in holders}
            is_whole = all(
                sum(w.server == s for w in world.wires.values()) == RANKS for s in in_use
            )
            if state["target"] is None and is_whole and None not in slots:
                # During a catch-up, only the replacement may fail without losing rows.
                counts = [sum(s.id in h for h in table.placement.replicas.holders) for s in slots]
                if table.placement.is_complete:
                    state["target"] = dice.choice(slots).id
                elif dice.random() < 0.3 and min(counts) < SHARDS // len(slots):
                    state["target"] = slots[counts.index(min(counts))].id
                state["countdown"] = dice.randint(0, 40)

    world.before_delivery = before_delivery
    return train(world, between), faults


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 100))]
)
def test_faults_change_no_bit(seed, expected, monkeypatch):
    found, faults = simulate(seed, monkeypatch)
    assert len(faults) >= 2
    assert_close(found, expected, rtol=0, atol=0)


def forget_state(monkeypatch):
    store = replicas.Replicas.store
    monkeypatch.setattr(
        replicas.Replicas, "store", lambda *args: args[2] == "exp_avg" or store(*args)
    )


def push_twice_after_a_loss(monkeypatch):
    push = replicas.Replicas.push
    monkeypatch.setattr(
        replicas.Replicas,
        "push",
        lambda self, *args: [push(self, *args) for _ in range(1 + bool(self.calls.lost))],
    )


def never_refresh(monkeypatch):
    request = replicas.Replicas.request
    monkeypatch.setattr(
        replicas.Replicas, "request", lambda self, read: read if read.parts else request(self, read)
    )


def read_early(monkeypatch):
    monkeypatch.setattr(TableEngine, "_is_readable", lambda *_: True)


@pytest.mark.long
@pytest.mark.parametrize(
    "plant", [forget_state, push_twice_after_a_loss, never_refresh, read_early]
)
def test_the_simulation_finds_a_planted_bug(plant, expected, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match="not equal"):
        for seed in range(5):
            assert_close(simulate(seed, monkeypatch)[0], expected, rtol=0, atol=0)


def test_a_silent_server_is_dropped_after_the_lease(expected, caplog):
    world = World(2)
    found = train(
        world,
        lambda _, step: step == 5 and world.frozen.add("s1"),
        heartbeat=0.02,
        suspect=0.1,
        lease=0.2,
    )
    assert_close(found, expected, rtol=0, atol=0)
    assert "table server s1:1 was lost: it has not answered for 0.2 s" in caplog.text


def test_a_server_that_one_rank_cannot_reach_is_dropped_by_all(expected):
    world = World(2)

    def cut(message):
        for wire in list(world.wires.values()):
            if wire.server == "s1" and wire.up and getattr(wire.up[0][0], "rank", 0) == 1:
                world.cut(wire)

    world.before_delivery = cut
    assert_close(train(world), expected, rtol=0, atol=0)


def test_tables_that_compete_for_memory_stay_where_they_fit(monkeypatch):
    monkeypatch.setattr(creation, "search_partitions", lambda _, counts: counts[0])
    world = World(2, memory=3 * 2560 * 36)
    idle = world.list_servers()
    world.list_servers = lambda: idle  # the reports are out of date

    def work(client):
        tables = [make_table(client, name=n, rows=2560, partitions="auto", std=0) for n in "abcde"]
        optimizer = torch.optim.SGD([table.anchor for table in tables], 1)
        for _ in range(6):
            sum(table(torch.arange(4)).sum() for table in tables).backward()
            optimizer.step()
            optimizer.zero_grad()
        assert all(table.fetch_weight()[:4].eq(-6).all() for table in tables)
        return {table.partitions for table in tables}

    assert world.run(2, work) == [{1, 2}] * 2


def test_losing_both_replicas_is_an_error():
    world = World(2)
    with pytest.raises(PeerLost, match="table 'items'.*s[01]:1 was lost.*s[01]:1 was lost"):
        train(world, lambda _, step: step == 5 and [world.kill(s) for s in ("s0", "s1")])


def test_a_replacement_without_room_is_not_used():
    world = World(2)

    def between(table, step):
        if step == 2:
            world.kill("s0")
            world.memory = 100
            world.start()
        if step > 5:
            assert not table.placement.is_complete
            assert [bool(engine.used) for engine in world.engines.values()] == [True, False]

    train(world, between)


# -- placement ------------------------------------------------------------------------------------


@pytest.mark.parametrize("servers", [2, 3, 8])
def test_load_is_even_under_skew(servers):
    spec, generator = TableSpec("t", 50_000, DIM), np.random.default_rng(0)
    weights = 1 / np.arange(1, spec.rows + 1)
    zipf = np.unique(generator.choice(spec.rows, 4096, p=weights / weights.sum()))

    def measure(owners):
        return np.bincount(owners, minlength=servers).max() * servers / len(owners)

    for ids in zipf, np.arange(0, spec.rows, 24), np.arange(0, spec.rows, SHARDS // 4):
        assert measure(spec.locate(ids) // spec.shard_rows % servers) <= 1.1
    assert measure(zipf * servers // spec.rows) > 1.7  # ranges of rows, for comparison
    assert len(np.unique(spec.locate(np.arange(spec.rows)))) == spec.rows


def test_the_search_comes_within_five_percent_in_eight_probes():
    dice = random.Random(0)
    for _ in range(200):
        a, b, c = dice.uniform(0, 5), dice.uniform(1, 100), dice.uniform(0.02, 2)
        times, probes = {p: a + b / p + c * p for p in range(1, 65)}, []

        def measure(count, times=times, probes=probes):
            probes.append(count)
            return times[count] * dice.uniform(0.98, 1.02)

        chosen = placement.search_partitions(measure, list(times))
        assert len(probes) <= 8 and times[chosen] <= 1.05 * min(times.values())


def test_a_table_moves_to_the_measured_number_of_partitions(monkeypatch):
    search, world = placement.search_partitions, World(4)
    monkeypatch.setattr(  # 2 is the fastest, whatever the speed of this machine
        creation,
        "search_partitions",
        lambda time, counts: search(lambda n: time(n) * (n != 2), counts),
    )
    monkeypatch.setattr(creation, "_PROBE_STEPS", 3)

    def work(client, partitions):
        table = make_table(client, optimizer="adagrad", partitions=partitions)
        optimizer = torch.optim.SGD(table.parameters(), 0.1)
        for step in range(8):
            table(draw_ids(client.session.rank, step)).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        weight = table.fetch_weight()
        client.session.barrier()
        used = sum(bool(engine.used) for engine in world.engines.values())
        client.session.barrier()
        return table.partitions, used, weight

    (*fixed, weight), _ = world.run(2, lambda client: work(client, 4))
    for *tuned, found in world.run(2, lambda client: work(client, "auto")):
        assert (fixed, tuned) == ([4, 4], [2, 2])
        assert torch.equal(found, weight)
