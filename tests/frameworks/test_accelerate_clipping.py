"""``Accelerator.clip_grad_norm_``, which the Trainer calls, against one process without gradsum."""

import math

import accelerate
import pytest
import torch
from torch import nn
from torch.nn.utils.clip_grad import clip_grad_norm_ as torch_clip

from gradsum.errors import UsageError
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from tests.worker.model_parallel.holder_runs import OVERLAPPING, SIZE, Model, compare, make_sgd
from tests.worker.naive import NaiveCluster

IDLE_RANK = {"a": (1,), "b": (1, 2), "z": None}


@pytest.fixture
def clip():
    yield accelerate.Accelerator(cpu=True).clip_grad_norm_
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)


@pytest.mark.parametrize("layout", [OVERLAPPING, IDLE_RANK], ids=["overlapping", "idle_rank"])
@pytest.mark.parametrize("max_norm", [0.1, math.inf])
def test_a_split_model_has_the_norm_of_the_whole(clip, layout, max_norm):
    def train(client, model):
        optimizer = wrap(client, make_sgd(model)) if client else make_sgd(model)
        norms = []
        for order in (2, 1, math.inf):
            optimizer.zero_grad()
            model().backward()
            norm = (clip if client else torch_clip)(model.parameters(), max_norm, order)
            norms.append(float(norm))
            optimizer.step()
        return norms

    _, expected, norms = compare(layout, train)
    assert norms == [norms[0]] * SIZE
    assert norms[0] == pytest.approx(expected, rel=1e-5)


def test_measuring_does_not_spread_a_nan(clip):
    def work(client):
        model = Model(OVERLAPPING, client)
        optimizer = wrap(client, make_sgd(model))
        model().backward()
        optimizer.synchronize()
        model.d.grad.fill_(math.nan)
        before = model.z.grad.clone()
        assert clip(model.parameters(), math.inf).isnan()
        assert model.z.grad.equal(before)

    NaiveCluster(SIZE).run(work)


@pytest.mark.parametrize("order", [2, 0])
def test_the_norm_of_one_ranks_part_is_refused(clip, order):
    def work(client):
        model = Model(OVERLAPPING, client)
        optimizer = wrap(client, make_sgd(model))
        model().backward()
        optimizer.synchronize()
        clip([model.z], 1.0, order)
        with pytest.raises(UsageError, match="only some of the parameters"):
            clip([model.d], 1.0, order)

    NaiveCluster(SIZE).run(work)


def test_sparse_gradients_are_clipped_like_dense_ones(clip):
    ids = torch.tensor([[0, 1, 1], [1, 2, 5]])
    weight = torch.arange(24.0).view(8, 3)
    dense = nn.Embedding.from_pretrained(weight.clone(), freeze=False)
    (dense(ids).square().sum() / len(ids)).backward()
    expected = torch_clip(dense.parameters(), 0.1)

    def work(client):
        table = nn.Embedding.from_pretrained(weight.clone(), freeze=False, sparse=True)
        optimizer = torch.optim.SGD(table.parameters())
        wrap(client, optimizer, model=table, sparse_gradients=True)
        table(ids[client.session.rank]).square().sum().backward()
        torch.testing.assert_close(clip(table.parameters(), 0.1), expected)
        assert table.weight.grad.is_sparse
        torch.testing.assert_close(table.weight.grad.to_dense(), dense.weight.grad)

    NaiveCluster(len(ids)).run(work)
