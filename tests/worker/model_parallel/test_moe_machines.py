"""Tokens that are sent once to each machine, against a single process. Ranks are threads."""

import copy
import logging
import pickle

import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from gradsum.errors import MismatchError
from gradsum.moe import MoE
from gradsum.worker.model_parallel.moe.machines import Machines
from gradsum.worker.model_parallel.moe.shard import shard_model
from tests.worker.sharded_experts import WIDTH, compare, make_model, run_ranks, shard_on


@pytest.mark.parametrize(
    "hosts, experts, top_k, tokens, replicas",
    [
        ("aabb", 8, 3, [5, 0, 7, 2], 1),
        ("aabb", 2, 2, [3, 4, 0, 0], 1),  # two ranks have no experts
        ("aaab", 7, 4, [4, 1, 6, 5], 1),
        ("abacb", 11, 5, [3, 5, 0, 4, 6], 1),
        ("aabbcc", 6, 2, [2, 3, 4, 5, 0, 1], 2),  # a machine is in both replicas
        ("aabb", 4, 2, [0, 0, 0, 1], 1),
    ],
)
def test_outputs_and_gradients(hosts, experts, top_k, tokens, replicas):
    model = make_model(experts, top_k).double()
    parts = compare(model, tokens, replicas, atol=1e-13, hosts=hosts)
    assert all(part[0].experts.sharding.machines for part in parts)


@pytest.mark.parametrize("reentrant", [False, True])
def test_checkpointing(reentrant):
    def call(model, x):
        return checkpoint(model, x, use_reentrant=reentrant)

    compare(make_model(6, 3), [3, 0, 4], call=call, atol=1e-5, hosts="aba")


def test_bfloat16_and_frozen_inputs():
    model = make_model(top_k=3)[:1].bfloat16()
    compare(model, [5, 0, 4], input_grad=[False, True, False], atol=4e-2, hosts="abb")


def test_a_token_crosses_to_a_machine_once_and_returns_once(monkeypatch):
    whole = make_model(top_k=4)[0]
    index = torch.tensor([[0, 1, 2, 3], [2, 3, 4, 4], [1, 4, 4, 4]])

    def work(client):
        model, sent = copy.deepcopy(whole), []
        shard_on("aabb", client, model, by_machine=True)
        group = model.experts.sharding.group
        send = group.all_to_all
        monkeypatch.setattr(group, "all_to_all", lambda *a: sent.append(a[1]) or send(*a))
        own = index if client.session.rank == 0 else index[:0]
        x, weights = torch.randn(len(own), WIDTH), torch.rand(own.shape)
        assert_close(model.experts(x, own, weights), whole.experts(x, own, weights))
        return sent

    nothing = [0, 0, 0, 0]
    assert run_ranks(4, work) == [
        [[0, 0, 2, 0], [0, 2, 0, 0], nothing, nothing],
        [nothing, nothing, [2, 0, 0, 0], nothing],
        [nothing, [0, 0, 0, 2], nothing, [2, 0, 0, 0]],
        [nothing, nothing, [0, 0, 2, 0], nothing],
    ]


def test_the_option_of_a_layer_with_a_capacity_and_padding():
    torch.manual_seed(0)
    options = {"top_k": 3, "capacity_factor": 0.7, "dtype": torch.float64}
    whole = nn.Sequential(MoE(8, 6, by_machine=True, **options), MoE(8, 6, **options))
    x, sizes = torch.randn(24, 8, dtype=torch.float64), [9, 0, 15]

    def call(model, x):
        return model[1](model[0](x, mask=x[:, 0] < 1))

    expected = call(copy.deepcopy(whole), x).split(sizes)

    def work(client):
        model, rank = copy.deepcopy(whole), client.session.rank
        for layer in model:
            layer.get_client = lambda: client
        shard_on("abb", client, model)
        assert_close(call(model, x.split(sizes)[rank]), expected[rank])
        return [layer.experts.sharding.machines is not None for layer in model]

    assert run_ranks(3, work) == [[True, False]] * 3


def test_a_layer_that_an_earlier_release_has_pickled():
    layer = MoE(8, 4)
    del layer.sends_by_machine
    assert pickle.loads(pickle.dumps(layer)).sends_by_machine is False


@pytest.mark.parametrize("hosts", ["aaa", "abc"])
def test_one_hop_stays_where_two_would_save_nothing(hosts):
    parts = compare(make_model(), [2, 3, 1], hosts=hosts)
    assert not any(part[0].experts.sharding.machines for part in parts)


def test_ranks_that_disagree():
    def work(client):
        with pytest.raises(MismatchError, match="by_machine=False on rank 0, but by_machine=True"):
            shard_model(client, make_model(), by_machine=client.session.rank == 1)

    run_ranks(2, work)


@pytest.mark.parametrize(
    "experts, top_k, saving", [(128, 8, 0.630), (8, 2, 0.214), (8, 1, 0.0), (8, 8, 0.75)]
)
def test_the_expected_saving(experts, top_k, saving):
    found = Machines("aaaabbbb", 0).estimate_saving(experts, top_k)
    assert found == pytest.approx(saving, abs=0.01)


@pytest.mark.parametrize(
    "hosts, top_k, by_machine, lines",
    [("aabb", 4, False, 1), ("aabb", 2, False, 0), ("aabb", 4, True, 0), ("aaaa", 4, False, 0)],
)
def test_one_line_names_the_option_where_it_saves_a_third(caplog, hosts, top_k, by_machine, lines):
    whole = make_model(4, top_k)

    def work(client):
        shard_on(hosts, client, model := copy.deepcopy(whole), by_machine=by_machine)
        model(model(torch.ones(2, WIDTH)))

    with caplog.at_level(logging.INFO, "gradsum.worker"):
        run_ranks(4, work)
    found = [record for record in caplog.records if "by_machine=True" in record.message]
    assert [record.levelname for record in found] == ["INFO"] * lines
    assert all("about 50% fewer bytes" in record.message for record in found)
