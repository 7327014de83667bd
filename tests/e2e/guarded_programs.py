"""Programs that catch ``NonFinite`` and go on with the next batch. See test_nan_guard.py.

Each of ``SETUPS`` returns an optimizer for a model, and a function that reads what else it changes.
"""

import math

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel

import gradsum
from gradsum.errors import NonFinite
from tests.promises.models import compute_loss, flatten, make_mlp, make_sgd
from tests.support.process_groups import process_group

STEPS = 4
BAD_STEP = 1


class Lion(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})
        self.steps = 0

    @torch.no_grad()
    def step(self, closure=None):
        self.steps += 1
        for group in self.param_groups:
            for p in group["params"]:
                average = self.state[p].setdefault("average", torch.zeros_like(p))
                p.data = p.data - group["lr"] * average.lerp(p.grad, 0.1).sign()
                average.lerp_(p.grad, 0.01)


class AveragingDescent(torch.optim.Optimizer):
    def __init__(self, model):
        super().__init__(model.parameters(), {"lr": 0.1})
        self.model, self.average = model, AveragedModel(model)

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.model.parameters():
            p.sub_(self.defaults["lr"] * p.grad)
        self.average.update_parameters(self.model)


class SpectralDescent(torch.optim.Optimizer):
    """Decomposes the gradients, as Shampoo does, which raises for NaN."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in reversed(group["params"]):
                norm = torch.linalg.svdvals(p.grad)[0] if p.ndim == 2 else 1.0
                p.sub_(group["lr"] * p.grad / norm)


class ClippedSpectralDescent(SpectralDescent):
    def __init__(self, parameters, max_norm=None):
        super().__init__(parameters)
        self.max_norm = math.inf if max_norm is None else max_norm


class ClampedDescent(torch.optim.Optimizer):
    """Tests its gradients, but still applies a NaN."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            is_large = ~torch.isfinite(p.grad.square())
            p -= 0.1 * torch.where(is_large, p.grad.clamp(-1, 1), p.grad)


def clip_in_a_hook(model, optimizer):
    def clip(*_):
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)

    optimizer.register_step_pre_hook(clip)


def average_in_a_hook(model, optimizer):
    average = AveragedModel(model)
    optimizer.register_step_post_hook(lambda *_: average.update_parameters(model))
    return average


def sgd(model):
    return make_sgd(model), list


def own_optimizer(model):
    optimizer = Lion(model.parameters())
    return optimizer, lambda: optimizer.steps


def own_optimizer_with_an_average(model):
    optimizer = Lion(model.parameters())
    return optimizer, average_in_a_hook(model, optimizer).state_dict


def adam_that_clips(model):
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    clip_in_a_hook(model, optimizer)
    return optimizer, list


def sgd_that_clips_and_averages(model):
    optimizer = make_sgd(model)
    clip_in_a_hook(model, optimizer)
    return optimizer, average_in_a_hook(model, optimizer).state_dict


def optimizer_that_averages(model):
    optimizer = AveragingDescent(model)
    return optimizer, optimizer.average.state_dict


def matrix_optimizer(model):
    return SpectralDescent(model.parameters()), list


def matrix_optimizer_with_an_infinite_limit(model):
    return ClippedSpectralDescent(model.parameters()), list


def optimizer_that_clamps(model):
    optimizer = ClampedDescent(model.parameters())
    history = []
    optimizer.register_step_post_hook(lambda *_: history.append(flatten(model)))
    return optimizer, history.copy


def hooks_that_log_and_schedule(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)

    def log(*_):
        print(all(p.grad.isfinite().all() for p in model.parameters()))

    optimizer.register_step_pre_hook(log)
    optimizer.register_step_post_hook(lambda *_: scheduler.step())
    average = average_in_a_hook(model, optimizer)
    return optimizer, lambda: [scheduler.get_last_lr(), average.state_dict()]


SETUPS = (
    sgd,
    own_optimizer,
    own_optimizer_with_an_average,
    adam_that_clips,
    sgd_that_clips_and_averages,
    optimizer_that_averages,
    matrix_optimizer,
    matrix_optimizer_with_an_infinite_limit,
    optimizer_that_clamps,
    hooks_that_log_and_schedule,
)


def train_past_a_bad_batch(setup, *, sums_by_hand):
    """Train while rank 1 has a NaN loss in one step."""
    model = make_mlp()
    optimizer, read_rest = setup(model)
    wrapped = model if sums_by_hand else nn.parallel.DistributedDataParallel(model)
    skipped = []
    for step in range(STEPS):
        optimizer.zero_grad()
        factor = math.nan if (step, gradsum.rank()) == (BAD_STEP, 1) else 1.0
        (compute_loss(wrapped, step) * factor).backward()
        if sums_by_hand:
            for name, parameter in model.named_parameters():
                parameter.grad = gradsum.push_pull(parameter.grad, name=name)
        try:
            optimizer.step()
        except NonFinite:
            skipped.append(step)
    return [skipped, flatten(model), read_rest()]


def with_ddp():
    with process_group("gradsum", dist.FileStore("store", 2), gradsum.rank(), 2):
        return {each.__name__: train_past_a_bad_batch(each, sums_by_hand=False) for each in SETUPS}


def with_push_pull():
    return {each.__name__: train_past_a_bad_batch(each, sums_by_hand=True) for each in SETUPS}


class SkippingSGD(torch.optim.SGD):
    def step(self):
        if all(p.grad.isfinite().all() for p in self.param_groups[0]["params"]):
            super().step()


class CountingAdam(torch.optim.Adam):
    calls = 0

    def step(self):
        self.calls += 1
        super().step()


def fit_scale(make_optimizer, factors=(1.0, math.nan, 1.0)):
    """Return the steps that have raised, and the value of a parameter that is not summed."""
    scale = nn.Parameter(torch.ones(()))
    optimizer, raised = make_optimizer([scale], lr=0.125), []
    for step, factor in enumerate(factors):
        optimizer.zero_grad()
        (scale * factor).backward()
        try:
            optimizer.step()
        except NonFinite:
            raised.append(step)
    return raised, f"{scale.item():.3f}", getattr(optimizer, "calls", None)


def make_cleaning_sgd(parameters, lr):
    def clean(*_):
        parameters[0].grad.nan_to_num_(0.0)

    optimizer = torch.optim.SGD(parameters, lr)
    optimizer.register_step_pre_hook(clean)
    return optimizer


def with_local_parameters():
    kinds = torch.optim.SGD, SkippingSGD, make_cleaning_sgd, CountingAdam
    return [*map(fit_scale, kinds), fit_scale(CountingAdam, (math.nan, 1.0))]


def with_a_clipped_infinity():
    def create(parameters, lr):
        optimizer = torch.optim.SGD(parameters, lr)
        optimizer.register_step_pre_hook(lambda *_: nn.utils.clip_grad_value_(parameters, 1.0))
        return optimizer

    return fit_scale(create, (1.0, math.inf, 1.0))
