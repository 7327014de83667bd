"""A draining table server is relieved of its rows, and training changes by no bit (T6)."""

import random

import pytest
import torch
from torch.testing import assert_close

from gradsum.proto.tables import Fetch, Open, Store
from gradsum.worker.embeddings import resharding
from tests.worker.tables import Model, World, draw_ids, make_table, train_plain

RANKS, STEPS = 2, 24


@pytest.fixture(autouse=True)
def slow_moves(monkeypatch):
    monkeypatch.setattr(resharding, "MOVE_BYTES", 6_000)  # a move takes several steps
    monkeypatch.setattr(resharding, "_RETRY_SECONDS", 0)


def train(world, between, **options):
    """Train two tables, compare them with one process, and return who holds rows at the end."""

    def work(client):
        rank = client.session.rank
        rules = "sparse_adam", "adagrad"
        models = [Model(make_table(client, name=r, optimizer=r, lr=0.1, **options)) for r in rules]
        initial = [model.table.fetch_weight() for model in models]
        optimizer = torch.optim.SGD([p for model in models for p in model.parameters()], 0.01)
        for step in range(STEPS):
            if rank == 0:
                between(step)
            optimizer.zero_grad()
            for model in models:
                model(draw_ids(rank, step)).backward()
                for parameter in model.head.parameters():
                    parts = client.session.gather("head", parameter.grad.tolist()).values()
                    parameter.grad = torch.tensor(list(parts), dtype=torch.float64).mean(0)
            optimizer.step()
        found = [model.table.fetch_weight() for model in models]
        client.session.barrier()
        with world.lock:
            holders = sorted(name for name, e in world.engines.items() if e.list_tables())
        client.session.barrier()
        return zip(rules, initial, found, strict=True), holders

    tables, holders = world.run(RANKS, work)[0]
    for rule, initial, found in tables:
        expected = train_plain(initial, RANKS, STEPS, rule)["table.weight"]
        assert_close(found, expected, rtol=0, atol=1e-12)
    return holders


@pytest.mark.parametrize(
    ("servers", "spares", "replicas", "drained", "holders"),
    [
        (1, 1, 1, ["s0"], ["s1"]),
        (3, 0, 1, ["s1"], ["s0", "s2"]),
        (3, 0, 2, ["s1"], ["s0", "s2"]),
        (2, 1, 1, ["s0", "s1"], ["s2"]),
        (2, 2, 2, ["s0", "s1"], ["s2", "s3"]),
    ],
)
def test_t6_the_rows_move(servers, spares, replicas, drained, holders, caplog):
    world = World(servers)

    def between(step):
        if step == 3:
            for _ in range(spares):
                world.start()
            for server in drained:
                world.drain(server)

    assert train(world, between, replicas=replicas) == holders
    assert "was lost" not in caplog.text


@pytest.mark.parametrize("is_listed_as_large", [False, True])
def test_t6_the_rows_stay_until_a_server_has_room(is_listed_as_large, caplog):
    world = World(1)
    if is_listed_as_large:  # another job has taken the memory since the last report
        listed = world.list_servers
        world.poll_servers = lambda: [report._replace(memory=1 << 30) for report in listed()]

    def between(step):
        if step == 1:
            world.memory = 100
            world.start()
            world.drain("s0")
        if step == 8:
            assert "table server s0:1 was asked to stop, but no other has room" in caplog.text
            world.kill("s1")
            world.memory = 1 << 30
            world.start()

    assert train(world, between) == ["s2"]


def test_t6_two_replicas_are_not_reduced_to_one():
    world = World(2)
    assert train(world, lambda step: step == 2 and world.drain("s0"), replicas=2) == ["s0", "s1"]


def test_t6_the_rows_move_once_the_coordinator_is_back():
    world = World(2)

    def between(step):
        world.poll_servers = world.list_servers if step > 8 else tuple
        if step == 2:
            world.drain("s0")

    assert train(world, between) == ["s1"]


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 30))]
)
def test_t6_a_server_drains_in_the_middle_of_a_move(seed):
    world, dice = World(3, seed), random.Random(seed)
    first, second = dice.sample(["s0", "s1", "s2"], 2)
    second = dice.choice([second, "s3"])
    stores = iter(range(dice.randint(0, 12), -10_000, -1))

    def between(step):
        if step == 1:
            world.start()
            world.drain(first)

    def before_delivery(message):
        if isinstance(message, Store) and next(stores) == 0:
            world.drain(second)

    world.before_delivery = before_delivery
    holders = train(world, between, replicas=1 + seed % 2)
    assert holders == sorted({"s0", "s1", "s2", "s3"} - {first, second})


def test_a_table_is_created_without_a_server_that_exits_after_it_was_listed():
    world = World(2)

    def before_delivery(message):
        if isinstance(message, Open) and "s0" in world.engines:
            world.kill("s0")

    world.before_delivery = before_delivery
    assert train(world, lambda _: None, partitions="auto") == ["s1"]


def test_t6_a_table_that_is_saved_and_read_is_served_until_it_is_closed(tmp_path):
    world = World(2)

    def work(client):
        table = make_table(client)
        weight = table.fetch_weight()
        world.before_delivery = lambda message: isinstance(message, Fetch) and world.drain("s0")
        table.save(tmp_path / "items.npz")
        assert torch.equal(table.read_weight(tmp_path / "items.npz"), weight)
        assert torch.equal(table(torch.arange(len(weight))), weight)
        assert world.engines["s0"].is_draining

    world.run(RANKS, work)
    assert [report.id for report in world.list_servers()] == ["s1"]
