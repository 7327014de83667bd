"""Optimizers that hold other optimizers, with GradScaler and in checkpoints."""

import copy
import inspect

import pytest
import torch
import torch.distributed as dist
from torch.amp import GradScaler

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.data_parallel.local_sgd.frontends import wrap_stale
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.saved_state import load_parts, save_parts
from gradsum.worker.elastic.state import State
from gradsum.worker.tensors.saved_state import SavedState
from tests.worker.naive import NaiveCluster
from tests.worker.steps.listeners import Chain, Listener, fresh

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of importing ZeRO


class Nesting(Chain):
    def state_dict(self):
        return {"parts": [part.state_dict() for part in self.parts]}

    def load_state_dict(self, state_dict):
        for part, saved in zip(self.parts, state_dict["parts"], strict=True):
            part.load_state_dict(saved)


class Delegating(Chain):
    def state_dict(self):
        return self.parts[0].state_dict()

    def load_state_dict(self, state_dict):
        self.parts[0].load_state_dict(state_dict)


def test_inner_optimizers_share_the_scale_and_the_skipped_steps():
    model, chain = fresh(Chain)
    listener, scaler = Listener(chain.parts[1]), GradScaler("cpu", 8.0)
    for factor, step in (1.0, scaler.step), (torch.inf, scaler.step), (1.0, Chain.step):
        model.zero_grad()
        scaler.scale(model(torch.ones(2)) * factor).backward()
        assert not listener.tracker.is_unscaled()
        scaler.unscale_(chain)
        assert listener.tracker.is_unscaled()
        step(chain)
        scaler.update()
    assert listener.steps == [(False, 8), (True, 8), (False, 4)]


def test_a_scaler_reads_the_means_of_inner_optimizers():
    def train(client):
        model, chain = fresh(Chain)
        for part in chain.parts:
            wrap(client, part, model=model)
        scaler = GradScaler("cpu", 8.0)
        scaler.scale(model(torch.ones(2) * client.session.rank)).backward()
        scaler.unscale_(chain)
        seen = model.weight.grad.tolist()
        scaler.step(chain)
        scaler.update()
        return seen

    assert NaiveCluster(2).run(train) == [[[0.5, 0.5]]] * 2


@pytest.mark.parametrize("kind", [Nesting, Delegating])
def test_a_rank_keeps_the_state_of_inner_optimizers(kind):
    def save(rank):
        _, wrapper = fresh(kind)
        _inner = Listener(wrapper.parts[0], SavedState({}, {"residual": rank}), rank)
        return save_parts({"optimizer": wrapper}, rank, mid_epoch=False)

    saved = save(1)
    saved["optimizer"]["rest"] = save(0)["optimizer"]["rest"]  # DCP stores equal keys once
    _, wrapper = fresh(kind)
    inner, _outer = Listener(wrapper.parts[0], rank=1), Listener(wrapper, rank=1)
    load_parts({"optimizer": wrapper}, saved, 1)
    assert inner.state.local == {"residual": 1}


@pytest.fixture
def zero():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield lambda held: ZeroRedundancyOptimizer(held, torch.optim.SGD, lr=1.0, momentum=0.5)
    dist.destroy_process_group()


def test_zero_is_saved_without_consolidation(zero):
    weight = torch.zeros(1, requires_grad=True)
    weight.grad, parts, saved = torch.ones(1), {"zero": zero([weight])}, []
    for _ in range(2):
        saved.append(copy.deepcopy(save_parts(parts, 0, mid_epoch=False)))
        parts["zero"].step()
    for checkpoint, update in zip(saved, (1.0, 1.5), strict=True):
        load_parts(parts, checkpoint, 0)
        before = weight.item()
        parts["zero"].step()
        assert before - weight.item() == update
    saved[1]["zero"]["state"].clear()
    with pytest.raises(UsageError, match="is missing this rank's shard"):
        load_parts(parts, saved[1], 0)


def test_every_rank_must_load_its_shard(zero):
    def resume(client):
        state = State(client, {"zero": fresh(zero)[1]})
        if client.session.rank == 0:
            state.load_state_dict(state.state_dict())
        with pytest.raises(MismatchError, match=r"'zero' is sharded, but ranks \[1\]"):
            state.sync()

    NaiveCluster(2).run(resume)


@pytest.mark.parametrize("kind", [Nesting, Delegating])
@pytest.mark.parametrize("wrap_inner", [False, True])
@pytest.mark.parametrize("new_process", [False, True])
def test_residuals_survive_a_load_before_wrapping(kind, wrap_inner, new_process):
    def define_class():  # one whose methods gradsum has not patched yet
        names = "state_dict", "load_state_dict"
        return type("Wrapper", (Chain,), {n: inspect.unwrap(getattr(kind, n)) for n in names})

    def track(wrapper, state=None):
        return Listener(wrapper.parts[0] if wrap_inner else wrapper, state)

    _, saving = fresh(define_class())
    saved = track(saving, SavedState({"steps": 3}, {"residual": 0.5}))
    _, loading = fresh(define_class() if new_process else type(saving))
    loading.load_state_dict(saving.state_dict())
    assert track(fresh(kind)[1]).state is None
    assert track(loading).state == saved.state


@pytest.mark.parametrize("slack", [False, True])
def test_wrapping_keeps_common_private_names_of_the_optimizer(slack):
    class Counting(torch.optim.SGD):
        _step = _steps = 0

        def step(self):
            self._step += 1
            self._inner_step()
            self._end_step()

        def _inner_step(self):
            super().step()

        def _end_step(self):
            self._steps += 1

    def train(client):
        weight = torch.zeros(1, requires_grad=True)
        optimizer = Counting([weight], lr=1.0)
        if slack:
            wrap_stale(client, optimizer, None, None, None, slack=0, window=1)
        else:
            wrap(client, optimizer)
        (weight * client.session.rank).backward()
        optimizer.step()
        return optimizer._step, optimizer._steps, weight.item()

    assert NaiveCluster(2).run(train) == [(1, 1, -0.5)] * 2
