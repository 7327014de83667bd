"""Programs that set ``nan_guard``, catch ``NonFinite``, and go on with the next batch."""

from __future__ import annotations

import math

import torch
from torch import nn

import gradsum
from gradsum.errors import NonFinite
from tests.promises.models import compute_loss, flatten, make_mlp
from tests.promises.v0_4_0.data.groups import default_group

PROGRAMS = {}


def program(**variables):
    def decorate(function):
        function.variables = {"GRADSUM_NAN_GUARD": "1", **variables}
        PROGRAMS[function.__name__] = function
        return function

    return decorate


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


@program()
def bad_batch_with_own_optimizer():
    """Skip a bad batch with an optimizer of the script."""
    model = make_mlp()
    optimizer = Lion(model.parameters())
    return [train_past_a_bad_batch("own", model, optimizer), optimizer.steps, flatten(model)]


@program()
def bad_batch_with_clipping_hook():
    """Skip a bad batch with Adam, whose pre-hook clips the gradients."""
    model = make_mlp()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    def clip(*_):
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)

    optimizer.register_step_pre_hook(clip)
    return [train_past_a_bad_batch("clipping", model, optimizer), flatten(model)]
