"""State.state_dict(): a resumed loop equals an unbroken one."""

import copy
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.utils.data import DataLoader

import gradsum
from gradsum.errors import MismatchError, UsageError
from gradsum.worker.elastic.saved_state import load_parts, save_parts
from gradsum.worker.elastic.state import State
from tests.worker.naive import NaiveCluster

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:Detected call of")
DATA = torch.arange(24.0).view(12, 2)


@pytest.fixture
def alone():
    gradsum.init()
    yield
    gradsum.shutdown()


def train(visit, seed=0):
    """Train with every kind of state. visit(point, state) returns True if it has rolled back."""
    for set_seed in (torch.manual_seed, random.seed, np.random.seed):
        set_seed(seed)
    model = nn.Sequential(nn.Linear(2, 8), nn.BatchNorm1d(8), nn.Dropout())
    optimizer = gradsum.DistributedOptimizer(torch.optim.Adam(model.parameters()), model=model)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    sampler = gradsum.ElasticSampler(DATA)
    state = gradsum.State(
        model=model, optimizer=optimizer, schedule=schedule, sampler=sampler, losses=[]
    )
    visit("start", state)
    for _ in state.epochs(3):
        for batch in state.batches(DataLoader(DATA, 4, sampler=sampler)):
            if visit(f"before step {state.step}", state):
                continue
            optimizer.zero_grad()
            loss = model(batch).square().mean() * random.random() * np.random.rand()
            loss.backward()
            optimizer.step()
            state.losses.append(loss.item())
            visit(f"after step {state.step}", state)
        schedule.step()
        visit(f"after epoch {state.epoch}", state)
    return state.step, state.losses, [t.tolist() for t in model.state_dict().values()]


POINTS = ["start", "before step 3", "after step 1", "after step 2", "after epoch 0"]
WAYS = {
    "torch.save": (
        lambda state, path: torch.save(state.state_dict(), path),
        lambda state, path: state.load_state_dict(torch.load(path, weights_only=True)),
    ),
    "dcp": (
        lambda state, path: dcp.save({"state": state}, checkpoint_id=path),
        lambda state, path: dcp.load({"state": state}, checkpoint_id=path),
    ),
}


@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("way", WAYS)
def test_a_resumed_run_equals_an_unbroken_one(alone, tmp_path, point, way):
    def at(wanted, act):
        def visit(here, state):
            if here == wanted:
                act(state, tmp_path / "checkpoint")

        return visit

    save, load = WAYS[way]
    unbroken = train(at(None, None))
    assert train(at(point, save)) == unbroken
    assert train(at("start", load), seed=1) == unbroken


@pytest.mark.parametrize("point", POINTS)
def test_a_loop_rolls_back_repeatedly_to_one_checkpoint(alone, point):
    saved, rollbacks = [], ["after step 7", "before step 4", "after epoch 1"]

    def visit(here, state):
        if here == point and not saved:
            saved.append(copy.deepcopy(state.state_dict()))
        if rollbacks and here == rollbacks[0]:
            state.load_state_dict(saved[0])
            return rollbacks.pop(0)

    assert train(visit) == train(lambda *_: None)
    assert not rollbacks


def test_a_checkpoint_with_other_parts_is_refused(alone):
    with pytest.raises(UsageError, match="has best, epoch, step, but the checkpoint has epoch"):
        gradsum.State(best=1).load_state_dict(gradsum.State().state_dict())


@pytest.mark.parametrize(("loading", "marks"), [((0, 1), [0, 1]), ((1,), [1, 1])])
def test_ranks_keep_their_own_checkpoint_or_receive_one(loading, marks):
    def resume(client):
        state, rank = State(client, {"mark": None}), client.session.rank
        if rank in loading:
            state.load_state_dict(State(client, {"mark": rank, "step": 2}).state_dict())
        assert list(state.steps(3)) == [2]
        return state.mark

    assert NaiveCluster(2).run(resume) == marks


def test_checkpoints_of_different_steps_are_refused():
    def resume(client):
        state = State(client, {})
        state.load_state_dict(State(client, {"step": client.session.rank}).state_dict())
        with pytest.raises(MismatchError, match="different checkpoints.*step 0.*step 1"):
            state.sync()

    NaiveCluster(2).run(resume)


def test_a_new_rank_counts_an_epoch_that_was_saved_at_its_last_batch():
    def resume(client):
        sampler, optimizer = gradsum.ElasticSampler(DATA), torch.optim.SGD([torch.ones(1)])
        state = State(client, {"sampler": sampler, "optimizer": optimizer})
        if client.session.rank == 0:
            sampler.advance(len(DATA))
        for _ in state.epochs(1):
            assert not list(state.batches(DataLoader(DATA, 4, sampler=sampler)))
            saved = state.state_dict()
        state.load_state_dict(saved)
        return state.epoch

    assert NaiveCluster(2).run(resume) == [1, 1]


def test_the_file_of_another_rank_must_hold_the_same_shards():
    def parts_of(rank):  # on a mesh of 2 replicas with 2 shards each
        model = nn.Linear(2, 1)
        model.weight.device_mesh = SimpleNamespace(get_coordinate=lambda: divmod(rank, 2))
        model.weight.placements = [
            SimpleNamespace(is_replicate=lambda: True),
            SimpleNamespace(is_replicate=lambda: False),
        ]
        return {"model": model}

    saved, replica = save_parts(parts_of(0), 0, mid_epoch=False), parts_of(2)
    load_parts(replica, saved, 2)
    assert torch.equal(replica["model"].weight, saved["model"]["weight"])
    with pytest.raises(UsageError, match="shards of rank0"):
        load_parts(parts_of(1), saved, 1)
