"""Training with every tensor on a device whose copies are late: see tests/worker/lanes.py.

The copies of each step are counted, too: one out and one in for each bucket, through memory that
the first two steps have allocated.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator

import pytest
import torch
from torch import nn

import gradsum
from gradsum.worker.tensors import broadcast_batches
from tests.e2e.models import mlp, seeded, train_alone, weights
from tests.e2e.scenarios.ddp import gloo, wrapped
from tests.e2e.scenarios.training import Digits, _cnn
from tests.e2e.stage import Stage, close, equal, scenario
from tests.worker.lanes import LateLanes, everywhere


@contextlib.contextmanager
def late() -> Iterator[LateLanes]:
    with pytest.MonkeyPatch.context() as patch:
        yield everywhere(patch)


def counted_steps(
    stage: Stage, model: nn.Module, optimizer: torch.optim.Optimizer, steps: range, lanes: LateLanes
) -> int:
    """The copies out that each step makes, after the second one."""
    digits, seen = Digits(), [(0, 0, 0)]
    for step in steps:
        optimizer.zero_grad()
        digits.loss(model, stage.rank, step).backward()
        optimizer.step()
        seen.append((lanes.allocations, lanes.out.copies, lanes.back.copies))
    made = [tuple(b - a for a, b in zip(*pair, strict=True)) for pair in itertools.pairwise(seen)]
    copies = made[-1][1]
    equal(made[2:], [(0, copies, copies)] * (len(steps) - 2), "allocations, copies out and in")
    equal(lanes.waits, 0, "waits of the host for the device")
    return copies


def like_one_process(stage: Stage, model: nn.Module, steps: range) -> None:
    alone = seeded(_cnn, 0)
    plain = torch.optim.SGD(alone.parameters(), lr=0.1, momentum=0.9)
    train_alone(alone, plain, Digits().loss, stage.size, steps)
    for (name, p), (_, q) in zip(weights(model), weights(alone), strict=True):
        close(p, q, 1e-5, name)
    stage.same(*model.parameters())


@scenario(ranks=(2, 3))
def gradients_of_a_device_are_pushed_and_read_in_time(stage: Stage) -> None:
    stage.meet()
    steps, model = range(6), seeded(_cnn, 0)
    optimizer = gradsum.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), model.named_parameters()
    )
    with late() as lanes:
        equal(counted_steps(stage, model, optimizer, steps, lanes), 1, "copies of small gradients")
        total = gradsum.push_pull(torch.ones(4) * 4**stage.rank, average=False, name="sum")
        equal(total, torch.ones(4) * sum(4**rank for rank in range(stage.size)))
        small = [torch.full((n,), 4.0**stage.rank) for n in range(1, 9)]
        for turn in range(3):
            before = lanes.allocations, lanes.out.copies, lanes.back.copies
            for n, each in enumerate(gradsum.push_pull(small, average=False, name="list"), 1):
                equal(each, torch.full((n,), float(sum(4**rank for rank in range(stage.size)))))
            made = int(turn == 0)
            equal(
                (lanes.allocations, lanes.out.copies, lanes.back.copies),
                (before[0] + made, before[1] + 1, before[2] + 1),
            )
    like_one_process(stage, model, steps)


@scenario(ranks=(3,))
def a_large_broadcast_passes_through_two_buffers(stage: Stage) -> None:
    stage.meet()
    with late() as lanes, pytest.MonkeyPatch.context() as patch:
        patch.setattr(broadcast_batches, "BATCH_BYTES", 1024 << stage.rank)
        for root in (0, 2, 0):
            state = {str(n): torch.arange(200.0 + n) + n * stage.rank for n in range(30)}
            gradsum.broadcast_parameters(state, root)
            for n, tensor in enumerate(state.values()):
                equal(tensor, torch.arange(200.0 + n) + n * root)
        equal(lanes.allocations, 2)


@scenario(ranks=(2,))
def buckets_of_a_device_are_pushed_and_read_in_time(stage: Stage) -> None:
    steps = range(6)
    with gloo(stage), late() as lanes:
        ddp = wrapped(seeded(_cnn, 0))
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
        buckets = counted_steps(stage, ddp, optimizer, steps, lanes)
        equal(buckets, len(ddp.reducer._get_zeros_like_grad_buckets()))
    like_one_process(stage, ddp.module, steps)


@scenario(ranks=(2, 3))
def a_device_receives_broadcasts_and_gradients_that_only_others_have(stage: Stage) -> None:
    stage.meet()
    with late():
        model = seeded(mlp, stage.rank)
        gradsum.broadcast_parameters(model.state_dict(), 0)
        extra = nn.Parameter(torch.zeros(3))
        named = [*model.named_parameters(), ("extra", extra)]
        optimizer = gradsum.DistributedOptimizer(
            torch.optim.SGD([p for _, p in named], lr=1.0), named
        )
        for step in range(3):
            optimizer.zero_grad()
            loss = model(torch.ones(2, next(model.parameters()).shape[1])).sum()
            if stage.rank == 1:
                loss = loss + (extra * (step + 1)).sum()
            loss.backward()
            optimizer.step()
    close(extra, torch.full((3,), -6.0 / stage.size), 1e-6)
    stage.same(*model.parameters(), extra)
