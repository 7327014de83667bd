"""Running values: ranks push as often as they like, and get what all have pushed so far."""

from __future__ import annotations

import torch

import gradsum
from gradsum.errors import UsageError
from tests.e2e.scenarios.api_semantics import raises
from tests.e2e.stage import Stage, equal, scenario

VALUE = gradsum.Policy(op="state", root=0)


@scenario(ranks=(3,), services=("plain", "slices of 64"))
def r1_ranks_push_as_often_as_they_like(stage: Stage) -> None:
    """The root pushes once, rank 1 five times and rank 2 ten times, each without the others."""
    gradsum.declare("w", VALUE)
    times = (1, 5, 10)[stage.rank]
    for turn in range(1, times + 1):
        row = torch.zeros(50, 3, dtype=torch.float64)
        row[:, stage.rank] = 1
        got = gradsum.push_pull(row, average=False, name="w")
        equal(set(got[:, stage.rank].tolist()), {float(turn)})
        equal(set(got[:, 0].tolist()), {1.0})
    gradsum.barrier()
    got = gradsum.push_pull(torch.zeros(50, 3, dtype=torch.float64), average=False, name="w")
    equal(got.tolist(), [[1.0, 5.0, 10.0]] * 50)


@scenario()
@scenario(ranks=(1,), services=("alone",))
def r1_pushes_in_flight_lists_and_tensors_in_place(stage: Stage) -> None:
    gradsum.declare("all", VALUE)
    ones = [torch.ones(3), torch.ones(2, 2), torch.ones(70_000)]
    flying = [
        gradsum.push_pull_async([each * 10**turn for each in ones], average=False, name="all")
        for turn in range(3)
    ]
    digits = [gradsum.synchronize(handle)[2][0].item() for handle in flying]
    assert digits == sorted(digits), digits
    gradsum.barrier()
    held = [torch.zeros_like(each) for each in ones]
    gradsum.push_pull_inplace(held, average=False, name="all")
    for each in held:
        equal(set(each.flatten().tolist()), {111.0 * stage.size})


@scenario(services=("plain", "relay", "ordered"))
def r4_what_a_running_value_cannot_be_is_said_at_once(stage: Stage) -> None:
    gradsum.declare("w", VALUE)
    raises(UsageError, lambda: gradsum.push_pull(torch.ones(2), name="w"), "'w'", "average=False")

    def push(tensor: torch.Tensor, name: str = "w", **how: str) -> torch.Tensor:
        return gradsum.push_pull(tensor, average=False, name=name, **how)

    raises(UsageError, lambda: push(torch.ones(2).half()), "'w'", "push float32")
    raises(UsageError, lambda: push(torch.ones(5000), compression="int8"), "disable compression")
    raises(UsageError, lambda: gradsum.declare("v", gradsum.Policy(op="state")), "root=0")
    gradsum.declare("u", gradsum.Policy(op="state", root=9))
    raises(UsageError, lambda: push(torch.ones(2), "u"), "'u'", "rank 9 of a job of 2")
    for service, remedy in (("relay", "GRADSUM_LOCAL=off"), ("ordered", "GRADSUM_DETERMINISTIC")):
        if service in stage.name:
            raises(UsageError, lambda: push(torch.ones(2)), "'w'", remedy)
    equal(gradsum.push_pull(torch.ones(1), average=False, name="x").item(), 2.0)


@scenario(ranks=(3,))
def r4_a_running_value_beside_an_optimizer(stage: Stage) -> None:
    """Ranks come to it at different steps, some while the others stand at a fence."""
    gradsum.declare("w", VALUE)
    weight = torch.nn.Parameter(torch.zeros(4))
    bias = torch.nn.Parameter(torch.zeros(2))
    optimizer = gradsum.DistributedOptimizer(
        torch.optim.SGD([weight, bias], lr=1.0), [("weight", weight), ("bias", bias)]
    )
    for step in range(12):
        optimizer.zero_grad()
        (weight.sum() * (stage.rank + 1) + bias.sum() * step).backward()
        optimizer.step()
        if step >= stage.mine(1, 2, 6):
            gradsum.push_pull(torch.ones(3), average=False, name="w")
    equal(weight.tolist(), [-24.0] * 4)
    equal(bias.tolist(), [-66.0] * 2)
    gradsum.barrier()
    got = gradsum.push_pull(torch.zeros(3), average=False, name="w")
    equal(got.tolist(), [11.0 + 10.0 + 6.0] * 3)
