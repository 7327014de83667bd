"""The slice size changes in programs without an optimizer of gradsum's, whatever they call."""

from __future__ import annotations

import time
from collections.abc import Callable

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum
from gradsum.proto.address import parse_address
from gradsum.proto.plans import IMMEDIATE, PlanMessage, Replan
from gradsum.proto.transport.client import request
from tests.e2e.scenarios.backend import group
from tests.e2e.scenarios.ddp import gloo, wrapped
from tests.e2e.stage import Stage, equal, scenario

SLICE_BYTES = 1000


def reslice(stage: Stage, iterate: Callable[[int], None]) -> PlanMessage:
    """Request another slice size, and iterate until all ranks have used it. Return the plan."""
    if stage.rank == 0:
        request(parse_address(stage.place.coordinator or ""), Replan(1, SLICE_BYTES, 0), 30.0)
    core, deadline, turn = stage.session.io_thread.core, time.monotonic() + 30.0, 0
    while not all(stage.gather(core.plan.message.slice_bytes == SLICE_BYTES)):
        assert time.monotonic() < deadline, "the slice size has not changed"
        iterate(turn := turn + 1)
    iterate(turn + 1)
    return core.plan.message


def sum_in_different_orders(stage: Stage, turn: int) -> None:
    """Start two sums and wait for both, but on rank 1 finish the second before the first starts."""
    ramp, total = torch.arange(3000.0), stage.size * (stage.size + 1) // 2
    scale = {"a": turn, "b": -2 * turn}

    def start(name: str):
        mine = (ramp + scale[name]) * (stage.rank + 1)
        return gradsum.push_pull_async(mine, name=name, average=False)

    if stage.rank == 1:
        sums = {name: gradsum.synchronize(start(name)) for name in "ba"}
    else:
        handles = {name: start(name) for name in "ab"}
        sums = {name: gradsum.synchronize(handle) for name, handle in handles.items()}
    for name, found in sums.items():
        assert torch.equal(found, (ramp + scale[name]) * total), f"{name} in turn {turn}"


@scenario(ranks=(3,), limit=60.0)
@scenario(ranks=(3,), services=("relay",), limit=60.0, long=True)
def slices_change_between_asynchronous_calls_in_any_order(stage: Stage) -> None:
    """A blocking call comes first, and join() afterward."""
    equal(gradsum.push_pull(torch.ones(1), name="first", average=False).item(), stage.size)
    roster = stage.session.roster
    plan = reslice(stage, lambda turn: sum_in_different_orders(stage, turn))
    equal((plan.step, stage.session.roster), (IMMEDIATE, roster))
    gradsum.join()
    sum_in_different_orders(stage, 7)


def train_and_reslice(stage: Stage, ddp: DistributedDataParallel) -> None:
    def iterate(turn: int) -> None:
        ddp.zero_grad()
        ddp(torch.full((1, 600), float(turn * (2 * stage.rank + 1)))).sum().backward()
        equal(ddp.module.weight.grad.unique().tolist(), [turn * stage.size])

    assert reslice(stage, iterate).step > 0


@scenario(limit=60.0)
def slices_change_at_the_steps_of_stock_ddp(stage: Stage) -> None:
    with gloo(stage):
        train_and_reslice(stage, wrapped(nn.Linear(600, 1)))


@scenario(limit=60.0)
def slices_change_at_the_all_reduces_of_the_backend(stage: Stage) -> None:
    with group(stage):
        train_and_reslice(stage, DistributedDataParallel(nn.Linear(600, 1)))
