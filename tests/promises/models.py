"""Models and data for recorded results and samples. Recorded values depend on every line here.

Nothing is drawn at random, since torch's generators may differ between versions and CPUs.
"""

from __future__ import annotations

import math

import torch
from torch import nn

import gradsum


def make_values(seed, *shape):
    """Return multiples of 1/128 between -1 and 1, which every floating-point dtype holds."""
    index = torch.arange(math.prod(shape)) + 17 * seed
    return ((index * (index + 7) * 37 + 11 * seed) % 251 - 125).reshape(shape) / 128


def fill(model, seed=0):
    """Set all parameters of a model, and return it."""
    with torch.no_grad():
        for index, parameter in enumerate(model.parameters()):
            parameter.copy_(make_values(10 * seed + index, *parameter.shape))
    return model


def make_mlp(seed=0):
    return fill(nn.Sequential(nn.Linear(3, 2), nn.Tanh(), nn.Linear(2, 3)), seed)


def make_blocks(seed=0):
    """Return a sequence of four blocks, to be frozen or cut into stages."""
    return fill(nn.Sequential(*(nn.Sequential(nn.Linear(3, 3), nn.Tanh()) for _ in range(4))), seed)


def make_experts(seed=0, **options):
    layer = gradsum.moe.MoE(3, 4, intermediate_size=2, **options)
    return fill(nn.Sequential(nn.Linear(3, 3), layer), seed)


def make_sgd(model, **options):
    return torch.optim.SGD(model.parameters(), **{"lr": 0.1, "momentum": 0.5} | options)


def make_batch(step, shard=None):
    """Return inputs and targets that differ by step and by shard, which defaults to the rank."""
    seed = 100 + 4 * step + 2 * (gradsum.rank() if shard is None else shard)
    return make_values(seed, 4, 3), make_values(seed + 1, 4, 3)


def make_ids(step):
    """Return ids below 6, with repeats within a rank and between the ranks."""
    return (torch.tensor([[0, 1], [1, 2], [4, 4]]) + step * gradsum.rank() + step) % 6


def compute_loss(model, step):
    inputs, targets = make_batch(step)
    return nn.functional.mse_loss(model(inputs), targets)


def compute_mean_loss(model, step):
    """Return the loss of one process that has the batches of two ranks."""
    batches = [make_batch(step, shard) for shard in range(2)]
    return sum(nn.functional.mse_loss(model(inputs), targets) for inputs, targets in batches) / 2


def train(model, optimizer, steps, loss=compute_loss):
    for step in steps:
        optimizer.zero_grad()
        loss(model, step).backward()
        optimizer.step()


def flatten(tensors):
    """Return the parameters of a model, or the values of a state dict, as one vector."""
    parts = tensors.values() if isinstance(tensors, dict) else tensors.parameters()
    return torch.cat([part.detach().flatten() for part in parts])
