"""A pipeline judges its optimizer by a trial on a toy model."""

import copy
import random
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim import SGD, Adagrad, AdamW, Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

import gradsum
from gradsum.errors import GradsumError
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from gradsum.worker.model_parallel.split import optimizers
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.tensors.holders import Holders, set_holders
from tests.worker.naive import NaiveCluster
from tests.worker.pipelines import assert_same, make_mlp, make_points

BATCHES = make_points([6] * 2)


@pytest.fixture(autouse=True)
def forget_warnings():
    optimizers._warn_once.cache_clear()


def clip(parameters, limit):
    if grads := [p.grad for p in parameters if p.grad is not None]:
        norm = torch.cat([grad.flatten() for grad in grads]).norm()
        torch._foreach_mul_(grads, min(1, limit / float(norm)))


def make_clipping(base, name="Clipping"):
    class Clipping(base):
        limit = None

        def __init__(self, parameters, limit, **options):
            super().__init__(parameters, **options)
            self.limit = limit

        def step(self):
            if self.limit:
                clip(parameters_of(self), self.limit)
            super().step()

    Clipping.__name__ = name
    return Clipping


class ClippingGroups(SGD):
    def step(self):
        for group in self.param_groups:
            clip(group["params"], 0.1)
        super().step()


class Remembering(SGD):
    def __init__(self, parameters):
        self.parameters = list(parameters)
        super().__init__(self.parameters, lr=0.1)

    def step(self):
        clip(self.parameters, 1)
        super().step()


class Sam(Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        self.inner = SGD(self.param_groups)

    def step(self, closure):
        clip(parameters_of(self), 0.05)
        moves = {p: p.grad.clone() for p in parameters_of(self)}
        for parameter, move in moves.items():
            parameter.data += move
        closure()
        for parameter, move in moves.items():
            parameter.data -= move
        self.inner.step()


class Prodigy(AdamW):
    """Has only the name of an optimizer with global statistics."""


def train(make_optimizer, model=None):
    model = model or make_mlp()

    def script(client):
        options = {"example": BATCHES[0], "loss_fn": F.cross_entropy, "device": "cpu", "cut": [3]}
        pipe = Pipeline(client, copy.deepcopy(model), make_optimizer, **options)
        for batch in BATCHES:
            pipe.step(*batch)
        return dict(gather_state_dict(client, pipe.model, False))

    found = NaiveCluster(2).run(script)[0]
    optimizer = make_optimizer(list(model.parameters()))
    for inputs, targets in BATCHES:
        model.zero_grad()
        F.cross_entropy(model(inputs), targets).backward()
        for each in optimizer if isinstance(optimizer, list) else [optimizer]:
            each.step()
    assert_same(found, dict(model.state_dict()))


def by_dimensions(parameters):
    return [[p for p in parameters if p.dim() == dim] for dim in (1, 2)]


WRONG = {
    "clipping": partial(make_clipping(SGD), limit=1, lr=0.1),
    "a familiar name and a warm-up": partial(make_clipping(AdamW, "AdamW"), limit=1, lr=0),
    "state from the constructor": partial(make_clipping(Adagrad), limit=5),
    "a list of its own": Remembering,
    "a wrapper with a closure": Sam,
    "its only group": ClippingGroups,
    "several groups": lambda p: make_clipping(SGD)([{"params": g} for g in by_dimensions(p)], 1),
    "one of several": lambda p: [AdamW(by_dimensions(p)[0]), Remembering(by_dimensions(p)[1])],
}
RIGHT = {
    "a subclass": partial(Prodigy, eps=1e-3),
    "clipping that is off": partial(make_clipping(Adagrad), limit=None, eps=1e-3),
    "an optimizer for one stage": lambda p: [SGD(p[:-2]), Remembering(p[-2:])],
    "statistics of each tensor": torch.optim.Adafactor,
}


@pytest.mark.parametrize("name", WRONG)
def test_statistics_across_stages_are_refused(name):
    with pytest.raises(GradsumError, match="differently whole and in two parts"):
        train(WRONG[name])


@pytest.mark.parametrize("name", RIGHT)
def test_other_optimizers_equal_one_process(name, caplog):
    train(RIGHT[name])
    assert "elementwise" not in caplog.text


def test_statistics_are_right_if_only_one_stage_trains():
    model = make_mlp()
    model[:3].requires_grad_(False)
    train(Remembering, model)


def test_a_statistic_of_groups_that_may_lie_on_one_stage_only_warns(caplog):
    train(lambda parameters: ClippingGroups([{"params": p} for p in parameters], lr=0.1))
    assert "over each parameter group" in caplog.text


def make_stage():
    layer = nn.Linear(2, 2)
    for name in ("weight", "bias"):
        set_holders(layer, name, Holders(name, (0,), 1))
    return layer


def test_the_trial_leaves_the_optimizer_its_hooks_and_the_generators_alone(caplog):
    class Recording(AdamW):
        def step(self):
            self.history.append(random.random() + float(torch.rand(())))
            self.count += 1
            super().step()

    layer, calls = make_stage(), []
    AdamW(layer.parameters())  # which adds the hooks to the base class too
    optimizer = Recording(layer.parameters(), lr=torch.tensor(0.5))
    optimizer.history, optimizer.count = [], torch.zeros(())
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.register_step_pre_hook(lambda *_: calls.append("own"))
    before = copy.deepcopy((layer.state_dict(), torch.get_rng_state(), random.getstate()[1]))
    with register_optimizer_step_post_hook(lambda *_: calls.append("global")):
        optimizers.check_optimizer(optimizer, 2, is_partial=True)
    assert_same((layer.state_dict(), torch.get_rng_state(), random.getstate()[1]), before, 0)
    assert not (calls or optimizer.history or optimizer.count or optimizer.state)
    assert optimizer.param_groups[0]["lr"] == 0.5 == schedule.get_last_lr()[0]
    assert not caplog.text


@pytest.mark.parametrize(
    "action, reason",
    [
        (lambda own, layer: layer.weight.data.zero_(), "uses tensors other than"),
        (lambda own, layer: torch.distributed.all_reduce(own[0].grad), "communicates"),
        (lambda own, layer: gradsum.clip_grad_norm_(own, 1), "calls gradsum"),
        (lambda own, layer: [p.grad.add_(torch.randn_like(p)) for p in own], "are random"),
        (lambda own, layer: {layer.weight: 1}[own[0]], "KeyError"),
    ],
)
def test_an_optimizer_that_cannot_be_tried_only_warns(action, reason, caplog, monkeypatch):
    class Unusual(SGD):
        def step(self):
            action(list(parameters_of(self)), layer)
            super().step()

    layer = make_stage()
    monkeypatch.setattr(default, "client", object())
    optimizers.check_optimizer(Unusual(layer.parameters()), 2, is_partial=True)
    assert reason in caplog.text and layer.weight.all()


@pytest.mark.parametrize("lr", [1e-4, 0.1, 1.0])
def test_rounding_does_not_fail_an_elementwise_optimizer_of_slices(lr, caplog):
    experts = nn.Module()
    for name, shape in {"weight": (2, 3, 3), "gate": (2, 3), "bias": (2,)}.items():
        experts.register_parameter(name, nn.Parameter(torch.ones(shape)))
        set_holders(experts, name, Holders(name, (0,), 1, (0, 2, 4)))
    for base in set(optimizers._ELEMENTWISE) - {torch.optim.SparseAdam}:
        optimizer = type("Subclass", (base,), {})(experts.parameters(), lr=lr)
        optimizers.check_optimizer(optimizer, 2, is_partial=True)
    assert not caplog.text
