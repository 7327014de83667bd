"""Pipelines whose ``make_optimizer`` returns several optimizers."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim.lr_scheduler import ExponentialLR

from gradsum.errors import UsageError
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.freezing.auto_freeze import AutoFreeze
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from tests.worker.naive import NaiveCluster
from tests.worker.pipelines import assert_same, make_mlp, make_points, make_sgd, shard


def make_two(model, parameters):
    """Only the last stage has parameters for Adam."""
    head = set(model[5].parameters())
    return [
        make_sgd([each for each in parameters if each not in head]),
        torch.optim.Adam([each for each in parameters if each in head], lr=0.01, eps=1e-3),
    ]


def create(client, model, example, **options):
    model = copy.deepcopy(model)
    options = {"loss_fn": F.cross_entropy, "device": "cpu", "microbatches": 2, **options}
    pipe = Pipeline(client, model, partial(make_two, model), example=example, **options)
    return pipe, make_schedulers(pipe.optimizers)


def make_schedulers(optimizers):
    return [ExponentialLR(each, rate) for each, rate in zip(optimizers, (0.9, 0.5), strict=True)]


def train(pipe, schedulers, batches):
    for batch in batches:
        pipe.step(*shard(pipe, batch))
        for each in schedulers:
            each.step()


def train_whole(model, batches, skipped=None):
    model = copy.deepcopy(model)
    optimizers = make_two(model, list(model.parameters()))
    schedulers = make_schedulers(optimizers)
    for step, (inputs, targets) in enumerate(batches):
        model.zero_grad()
        if step != skipped:
            F.cross_entropy(model(inputs), targets).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.2)
        for each in (*optimizers, *schedulers):
            each.step()
    return dict(model.state_dict())


def test_two_optimizers_are_clipped_scaled_and_scheduled_together():
    model, batches = make_mlp(), make_points([6] * 3)
    batches[1][0][0] = torch.inf

    def script(client):
        options = {"stages": [[0, 1], [2]], "cut": [[3], []], "max_grad_norm": 0.2}
        scaler = torch.amp.GradScaler("cpu")
        pipe, schedulers = create(client, model, batches[0], scaler=scaler, **options)
        train(pipe, schedulers, batches)
        return dict(gather_state_dict(client, pipe.model, False))

    for found in NaiveCluster(3).run(script):
        assert_same(found, train_whole(model, batches, skipped=1))


def test_two_optimizers_resume_under_another_cut_and_are_rebalanced(tmp_path):
    model, batches = make_mlp(), make_points([6] * 4)

    def script(client):
        def start(cut):
            pipe, both = create(client, model, batches[0], cut=[cut], max_grad_norm=0.2)
            parts = {"model": pipe.model, "optimizer": pipe.optimizer, "a": both[0], "b": both[1]}
            return pipe, both, parts

        pipe, schedulers, parts = start(3)
        train(pipe, schedulers, batches[:1])
        save_checkpoint(client, tmp_path, parts)
        pipe, schedulers, parts = start(5)
        load_checkpoint(client, tmp_path, parts)
        train(pipe, schedulers, batches[1:2])
        pipe.rebalance(0, stages=1)
        train(pipe, schedulers, batches[2:])
        return dict(gather_state_dict(client, pipe.model, False))

    for found in NaiveCluster(2).run(script):
        assert_same(found, train_whole(model, batches))


def test_two_optimizers_in_waves_do_not_depend_on_the_cut():
    model, batches = make_mlp(), make_points([6] * 3)

    def script(client):
        cut = [3] * (client.session.size - 1)
        pipe, schedulers = create(client, model, batches[0], cut=cut, in_flight=2)
        train(pipe, schedulers, batches)
        with pytest.raises(UsageError, match="in flight"):
            pipe.optimizer.state_dict()
        pipe.flush()
        return dict(gather_state_dict(client, pipe.model, False))

    (alone,) = NaiveCluster(1).run(script)
    assert_same(NaiveCluster(2).run(script)[0], alone)
    assert not any(torch.equal(alone[name], each) for name, each in model.state_dict().items())


def test_freezing_and_a_common_scheduler_act_as_with_one_optimizer():
    model, batches = make_mlp(), make_points([6] * 3)

    def script(factory, client):
        options = {"example": batches[0], "loss_fn": F.cross_entropy, "device": "cpu", "cut": [2]}
        pipe = Pipeline(client, copy.deepcopy(model), factory, adapt=(), **options)
        freezer = AutoFreeze(lambda: client, pipe, None, 0.5, 1, schedule=[1, 3])
        train(pipe, [ExponentialLR(pipe.optimizer, 0.5)], batches)
        pipe.optimizer.load_state_dict(pipe.optimizer.state_dict())
        weights = dict(gather_state_dict(client, pipe.model, False))
        return weights, freezer.frozen, len(pipe.optimizer.state)

    def by_shape(parameters):
        return [make_sgd([each for each in parameters if each.ndim == n]) for n in (1, 2)]

    assert_same(*(NaiveCluster(2).run(partial(script, each)) for each in (by_shape, make_sgd)))


def test_a_parameter_has_one_optimizer():
    options = {"example": make_points([6])[0], "loss_fn": F.cross_entropy, "device": "cpu"}
    with pytest.raises(UsageError, match="is in both SGD and SGD"):
        NaiveCluster(1).run(
            lambda c: Pipeline(c, make_mlp(), lambda p: [make_sgd(p), make_sgd(p)], **options)
        )


@pytest.mark.parametrize("compression", [None, "fp16", "topk:0.5+ef"])
def test_one_of_several_optimizers_is_saved_alone_only_if_nothing_is_lost(compression, caplog):
    model, batches = make_mlp(), make_points([6])

    def script(client):
        pipe, schedulers = create(client, model, batches[0], stages=1, compression=compression)
        train(pipe, schedulers, batches)
        assert len(pipe.optimizer.state_dict()["state"]) == 10
        return len(pipe.optimizers[1].state_dict()["state"])

    if compression == "topk:0.5+ef":
        with pytest.raises(UsageError, match="save pipe.optimizer"):
            NaiveCluster(2).run(script)
    else:
        assert NaiveCluster(2).run(script) == [2, 2] and not caplog.text
