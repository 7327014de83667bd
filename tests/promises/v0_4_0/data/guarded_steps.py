"""Programs that set ``nan_guard``, catch ``NonFinite``, and go on with the next batch."""

from __future__ import annotations

import math

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

import gradsum
from gradsum.errors import NonFinite
from tests.promises.models import compute_loss, flatten, make_mlp, make_sgd
from tests.promises.v0_4_0.data.groups import default_group

PROGRAMS = {}


def program(function):
    function.variables = {"GRADSUM_NAN_GUARD": "1"}
    PROGRAMS[function.__name__] = function
    return function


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


def train_past_a_bad_batch(name, model, optimizer):
    """Train with DDP while rank 1 has a NaN loss in one step, and return the skipped steps."""
    skipped = []
    with default_group("gradsum", name):
        wrapped = nn.parallel.DistributedDataParallel(model)
        for step in range(4):
            optimizer.zero_grad()
            factor = math.nan if (step, gradsum.rank()) == (1, 1) else 1.0
            (compute_loss(wrapped, step) * factor).backward()
            try:
                optimizer.step()
            except NonFinite:
                skipped.append(step)
    return skipped


@program
def bad_batch_with_own_optimizer():
    """Skip a bad batch with an optimizer of the script."""
    model = make_mlp()
    optimizer = Lion(model.parameters())
    return [train_past_a_bad_batch("own", model, optimizer), optimizer.steps, flatten(model)]


@program
def bad_batch_with_clipping_hook():
    """Skip a bad batch with Adam, whose pre-hook clips the gradients."""
    model = make_mlp()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    def clip(*_):
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)

    optimizer.register_step_pre_hook(clip)
    return [train_past_a_bad_batch("clipping", model, optimizer), flatten(model)]


@program
def bad_batch_with_sgd():
    """Skip a bad batch with torch's SGD."""
    model = make_mlp()
    return [train_past_a_bad_batch("sgd", model, make_sgd(model)), flatten(model)]


@program
def bad_batch_with_moving_average():
    """Skip a bad batch while hooks of SGD clip the gradients and update an averaged model."""
    model = make_mlp()
    optimizer, average = make_sgd(model), AveragedModel(model)

    def clip(*_):
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)

    optimizer.register_step_pre_hook(clip)
    optimizer.register_step_post_hook(lambda *_: average.update_parameters(model))
    skipped = train_past_a_bad_batch("average", model, optimizer)
    return [skipped, flatten(model), average.n_averaged, flatten(average)]


class AveragingDescent(torch.optim.Optimizer):
    def __init__(self, model):
        super().__init__(model.parameters(), {"lr": 0.1})
        self.model, self.average = model, AveragedModel(model)

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.model.parameters():
            p.sub_(self.defaults["lr"] * p.grad)
        self.average.update_parameters(self.model)


@program
def bad_batch_with_averaging_optimizer():
    """Skip a bad batch with an optimizer that keeps an averaged model."""
    model = make_mlp()
    optimizer = AveragingDescent(model)
    return [train_past_a_bad_batch("averaging", model, optimizer), flatten(optimizer.average)]


class SpectralDescent(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in reversed(group["params"]):
                norm = torch.linalg.svdvals(p.grad)[0] if p.ndim == 2 else 1.0
                p.sub_(group["lr"] * p.grad / norm)


@program
def bad_batch_with_matrix_optimizer():
    """Skip a bad batch with an optimizer that decomposes the gradients, as Shampoo does."""
    model = make_mlp()
    try:
        skipped = train_past_a_bad_batch("matrix", model, SpectralDescent(model.parameters()))
    except torch.linalg.LinAlgError as error:
        skipped = type(error).__name__
    return [skipped, flatten(model)]


@program
def bad_batch_with_logging_hook():
    """Skip a bad batch while hooks log the gradients, step a scheduler and average the model."""
    model = make_mlp()
    optimizer, average = torch.optim.AdamW(model.parameters(), lr=0.01), AveragedModel(model)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)

    def log(*_):
        print(all(p.grad.isfinite().all() for p in model.parameters()))

    optimizer.register_step_pre_hook(log)
    optimizer.register_step_post_hook(lambda *_: scheduler.step())
    optimizer.register_step_post_hook(lambda *_: average.update_parameters(model))
    skipped = train_past_a_bad_batch("logging", model, optimizer)
    return [skipped, scheduler.get_last_lr(), flatten(model), flatten(average)]


class ClippedSpectralDescent(SpectralDescent):
    def __init__(self, parameters, max_norm=None):
        super().__init__(parameters)
        self.max_norm = math.inf if max_norm is None else max_norm


@program
def bad_batch_with_optional_limit():
    """Skip a bad batch with a matrix optimizer that has an option whose default is infinite."""
    model = make_mlp()
    optimizer = ClippedSpectralDescent(model.parameters())
    try:
        skipped = train_past_a_bad_batch("limit", model, optimizer)
    except torch.linalg.LinAlgError as error:
        skipped = type(error).__name__
    return [skipped, flatten(model)]
