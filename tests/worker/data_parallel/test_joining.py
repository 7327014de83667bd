"""A rank that joins becomes like the others, or fails alone."""

import contextlib
import threading

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.elastic import frozen, stream
from gradsum.worker.elastic.arrival import Arrival, describe_loader
from gradsum.worker.elastic.handover import Handover, History, Standing
from gradsum.worker.elastic.sampler import ElasticSampler
from gradsum.worker.elastic.state import State
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.parallel_models import ParallelModels
from gradsum.worker.steps.parts import Parts
from tests.worker.naive import NaiveCluster, NaiveSession
from tests.worker.naive_nodes import run_nodes


@pytest.fixture(params=["nodes", "workers"])
def run(request):
    if request.param == "nodes":
        return run_nodes
    return lambda count, work: NaiveCluster(count).run(lambda c: work(c, c.session.rank))


@pytest.fixture
def left(monkeypatch):
    ranks = []
    monkeypatch.setattr(NaiveSession, "abort", lambda session, message: ranks.append(session.rank))
    return ranks


def hand_over(client, parts, joins, history):
    node = Node(client.session.rank, 1, client.session.size)
    return Handover(client, node, parts, print, history).run(
        Standing(joins, joins, (0, 0, False), False)
    )


def test_tensors_and_containers_are_filled_in_place(run):
    def work(client, rank):
        tensor, array, items = torch.full((2,), 5.0 + rank), np.full(2, 5 + rank), [7] * (2 - rank)
        nested = {"pair": (tensor, array), "items": items, rank: None}
        state = State(client, {"nested": nested})
        state.sync()
        assert state.nested is nested and nested["pair"][0] is tensor
        return tensor.tolist(), array.tolist(), items, list(nested)

    assert run(2, work) == [([5, 5], [5, 5], [7, 7], ["pair", "items", 0])] * 2


def test_objects_that_the_source_has_replaced_are_left_alone():
    def build(client):
        model, zero, total = torch.nn.Linear(1, 1), torch.zeros(1), torch.zeros(1)
        parts = {"model": model, "best": model.state_dict(), "sums": [zero] * 2, "total": total}
        return State(client, parts), zero, total

    def work(client):
        (source, _, _), (state, zero, total) = build(client), build(client)
        source.best = {key: value + 1 for key, value in source.best.items()}
        source.sums[0] = source.sums[0] + 2
        source.total += 3
        state.load_state_dict(source.state_dict())
        assert (zero, total, state.sums) == (0, 3, [2, 0])
        assert (state.model.bias, state.best) == (source.model.bias, source.best)

    NaiveCluster(1).run(work)


def test_values_that_cannot_be_filled_are_replaced(run, caplog):
    def work(client, rank):
        pair = [torch.zeros(1)] * 2 if rank else [torch.ones(1), torch.full((1,), 2.0)]
        state = State(client, {"pair": pair, "grown": torch.ones(2 - rank)})
        state.sync()
        return state.pair, state.grown.tolist()

    assert run(2, work) == [([1, 2], [1, 1])] * 2
    assert not caplog.messages


@pytest.mark.parametrize("change", [None, "permuted on a receiver", "written on the sender"])
def test_only_frozen_tensors_that_differ_are_sent(run, monkeypatch, change):
    sent, hashed, send, compute = [], [], stream.send_tensors, frozen._hash
    monkeypatch.setattr(stream, "send_tensors", lambda *a: (sent.append(a[1].nbytes), send(*a)))
    monkeypatch.setattr(frozen, "_hash", lambda *a: (hashed.append(a[0]), compute(*a))[1])

    def work(client, rank):
        model = torch.nn.Linear(2, 1)
        model.base = torch.nn.Parameter(torch.arange(50_000.0), requires_grad=False)
        model.register_buffer("table", torch.arange(25_000.0))
        if (change, rank) == ("permuted on a receiver", 2):
            model.table[1:] = model.table[1:].flip(0)
        parts, history = Parts({"model": model}), History(frozen.FrozenTensors(client))
        history.frozen.update_hashes(parts)
        if (change, rank) == ("written on the sender", 0):
            model.table.data[9] = 0
        hand_over(client, parts, rank > 0, history)
        if not change:
            history.frozen.update_hashes(parts)
        return model.state_dict()

    first, *others = run(3, work)
    torch.testing.assert_close(others, [first] * 2, rtol=0, atol=0)
    assert 0 < sum(sent) - 100_000 * bool(change) < 1000
    assert len(hashed) == 6


@pytest.mark.parametrize(
    ("biases", "since", "least", "expected"),
    [
        ([1, 2], [-1, 4], 1, [1, None, 1]),
        ([1, 2], [-1, 4], 3, [1, 1, 1]),
        ([1, 2], [4, -1], 2, [2, 2, 2]),
        ([1, 2, 2], [-1, 4, 4], 3, [2, 2, 2, 2]),
    ],
)
def test_a_drifted_node_leaves_or_is_refilled(run, left, biases, since, least, expected):
    def work(client, rank):
        model, client.session.min_workers = torch.nn.Module(), least
        model.bias = torch.nn.Parameter(torch.tensor(float([*biases, 9][rank])))
        history = History(frozen.FrozenTensors(client), [*since, -1][rank])
        try:
            hand_over(client, Parts({"model": model}), rank == len(biases), history)
        except MismatchError as error:
            assert (error.tensor, left) == ("model.bias", [rank])
            return None
        assert history.has_drifted
        return model.bias.item()

    assert run(len(expected), work) == expected


@pytest.mark.parametrize(("bias", "expected"), [(2.0, [1]), (1.000001, [])])
def test_a_needed_node_leaves_if_its_drift_is_certain(left, bias, expected):
    def work(client, rank):
        client.session.min_workers = 2
        model = torch.nn.Module()
        model.bias = torch.nn.Parameter(torch.tensor(bias if rank else 1.0))
        client.features.get(ParallelModels).models.add(model)
        with contextlib.suppress(MismatchError):
            Handover(client, Node(rank, 1, 2), Parts({"model": model}), print).evict_drifted()

    run_nodes(2, work)
    assert left == expected


def describe(size=4, shuffle=True, drop_last=False, global_batch=None):
    sampler = ElasticSampler(range(16), shuffle=shuffle)
    loader = DataLoader(range(16), size, sampler=sampler, drop_last=drop_last)
    return describe_loader(loader, Parts({"s": sampler}), global_batch=global_batch)


def arrive(parts):
    session = NaiveSession(NaiveCluster(1), 0)
    arrival = Arrival(session, parts.__setitem__)
    arrival.await_loops((dict([describe()]), []))
    arrival.begin_solo(parts)
    return session, arrival


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"size": 2}, "batch size is 2, but the job's is 4"),
        ({"shuffle": False}, "shuffle is False"),
    ],
)
def test_a_joiner_with_another_loader_leaves(left, options, text):
    _, arrival = arrive(parts := Parts({}))
    with pytest.raises(MismatchError, match=text), arrival.run_loop(*describe(**options), parts):
        pass
    assert left == [0]


def start_loop(client, **options):
    client.session.elastic = True
    with Arrival(client.session, print).run_loop(*describe(**options), Parts({})):
        return True


def test_ranks_that_start_with_different_loaders_all_fail(run):
    def work(client, rank):
        with pytest.raises(MismatchError, match="loaders differ in their batch size"):
            start_loop(client, size=2 + rank)

    run(2, work)


def test_loaders_may_differ_in_what_does_not_divide_the_data(run, caplog):
    def work(client, rank):
        return start_loop(client, size=2 + rank, global_batch=8, drop_last=bool(rank))

    assert run(2, work) == [True, True]
    assert not caplog.messages


def test_a_collective_behind_an_earlier_loop_fails_the_joiner(left):
    session, arrival = arrive(parts := Parts({}))
    with arrival.run_loop("steps 5", {}, parts):
        assert session.solo is None
    with pytest.raises(UsageError, match="joined within an epoch"):
        session.solo("a sum")
    assert left == [0]


def test_the_top_of_an_epoch_takes_effect_once_or_is_named(caplog):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.step()
    total = torch.ones(1)
    values = {"a": 1, "b": [2], "sums": {"loss": total, "seen": np.ones(1)}}
    parts = Parts({"model": model, "optimizer": optimizer, "decay": decay, **values})
    session, arrival = arrive(parts)
    decay.step()
    torch.nn.init.zeros_(model.bias)
    parts["a"] = 0
    parts["b"].append(3)
    parts["sums"].pop("loss").zero_()
    parts["sums"]["seen"][0] = 0
    with arrival.run_loop(*describe(), parts):
        assert (optimizer.param_groups[0]["lr"], decay.last_epoch) == (1.0, 0)
    assert session.solo is None
    assert [parts[name] for name in values] == [1, [2], {"loss": 1, "seen": 1}]
    assert parts["sums"]["loss"] is total
    assert "changed state.model in" in caplog.text


def test_a_state_that_cannot_be_sent_fails_only_the_joiner(run, left):
    def work(client, rank):
        parts = Parts({"best": object() if rank < 2 else None})
        history = History(frozen.FrozenTensors(client))
        if rank < 2:
            return hand_over(client, parts, False, history)
        with pytest.raises((TypeError, UsageError), match=r"0 cannot send its state: .*best"):
            hand_over(client, parts, True, history)
        return None

    assert run(3, work) == [(0, 1), (0, 1), None]
    assert left == [2]


@pytest.mark.parametrize("odd", [0, 1])
@pytest.mark.parametrize("reason", ["setting", "processor"])
def test_a_node_that_may_round_differently_stays_and_is_refilled(
    left, monkeypatch, caplog, reason, odd
):
    own = threading.local()
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: own.kernels)

    def work(client, rank):
        own.kernels = "DEFAULT" if (rank, reason) == (odd, "processor") else "AVX2"
        model, history = torch.nn.Module(), History(frozen.FrozenTensors(client))
        model.bias = torch.nn.Parameter(torch.tensor(9.0 if rank == 3 else 1.0 + (rank == odd)))
        parts = Parts({"model": model})
        Handover(client, Node(rank, 1, 4), parts, print, history).run(
            Standing(rank == 3, rank == 3, (0, 0, False), False)
        )
        refilled = model.bias.item()
        model.bias.data += rank == odd
        Handover(client, Node(rank, 1, 4), parts, print, history).evict_drifted()
        return refilled, history.has_drifted

    cluster = NaiveCluster(4, drift="off" if reason == "setting" else "warn")
    assert run_nodes(4, work, cluster) == [(1.0, False)] * 4
    assert not left
    assert not caplog.text
