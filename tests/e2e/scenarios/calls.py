"""Arguments as people pass them, and ranks that do not make the same call."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import nn

import gradsum
import gradsum.horovod as hvd
from gradsum.errors import MismatchError, PeerLost, UsageError
from gradsum.worker.calls import same_names
from tests.e2e.scenarios.api_semantics import raises
from tests.e2e.stage import Stage, equal, scenario


@scenario()
def whole_numbers_of_any_kind_are_taken_and_others_refused(stage: Stage) -> None:
    best: Any = np.argmin([2.0, 1.0])
    pair: Any = (np.int64(0), torch.tensor(1))
    gradsum.declare("x", gradsum.Policy(ranks=pair))
    for priority in (np.int64(3), torch.tensor(3)):
        total = gradsum.push_pull(torch.ones(2), average=False, name="x", priority=priority)
        equal(total.tolist(), [2.0, 2.0])
    held = torch.tensor([float(stage.rank)])
    gradsum.broadcast_parameters({"held": held}, root_rank=best)
    equal(held.item(), 1.0)
    equal(gradsum.broadcast_object(stage.rank, root_rank=best), 1)
    equal(hvd.broadcast(torch.tensor(stage.rank), best).item(), 1)
    for odd in (1.5, "0"):
        calls = (
            lambda: gradsum.push_pull(torch.ones(1), name="x", priority=odd),  # noqa: B023
            lambda: gradsum.broadcast_parameters({"held": held}, root_rank=odd),  # noqa: B023
            lambda: gradsum.broadcast_object(1, root_rank=odd),  # noqa: B023
            lambda: hvd.broadcast(held, odd),  # noqa: B023
        )
        for call in calls:
            raises(UsageError, call, f"={odd!r} is not an integer")
    gradsum.barrier()  # the job has come to no harm


@scenario()
def what_no_message_can_hold_fails_the_call_alone(stage: Stage) -> None:
    if stage.rank == 0:
        odd: Any = {1, 2}
        gradsum.declare("y", gradsum.Policy(pack=odd))
        raises(UsageError, lambda: gradsum.push_pull(torch.ones(1), name="y"), "cannot be sent")
    equal(gradsum.push_pull(torch.ones(1), average=False, name="x").item(), 2.0)


def _differ(stage: Stage, call: Callable[[], object], *words: str) -> None:
    """All ranks get the same error at once, and the job goes on."""
    raises(MismatchError, call, *words)
    equal(gradsum.push_pull(torch.ones(1), average=False, name="on").item(), stage.size)


@scenario(limit=40.0)
def ranks_with_other_models_are_told_so(stage: Stage) -> None:
    for more in (0, 1):
        sizes = [3, 3, 3] if stage.rank == more else [3, 3]
        model = nn.Sequential(*(nn.Linear(n, n) for n in sizes))
        sides = ("6 tensors on rank", "4 tensors on rank", "2.bias", "missing on rank")
        _differ(stage, lambda: gradsum.broadcast_parameters(model.state_dict()), *sides)  # noqa: B023
        _differ(stage, lambda: gradsum.DistributedDataParallel(model), *sides)  # noqa: B023
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        of_state = ("parameter 4", *sides[:2])
        _differ(stage, lambda: hvd.broadcast_optimizer_state(optimizer, 0), *of_state)  # noqa: B023
    held = torch.zeros(2 + stage.rank)
    _differ(stage, lambda: hvd.broadcast(held, 0), "float32[2]", "float32[3]")
    _differ(stage, lambda: hvd.broadcast_object(1, stage.rank), "different roots")


@scenario()
def a_root_may_be_far_ahead_of_its_readers(stage: Stage) -> None:
    with mock.patch.object(same_names, "CHECK_TIMEOUT", 0.05):
        for turn in range(3):
            if stage.rank == 1 and turn == 0:
                stage.meet()
            held = {"a": torch.full((2,), float(turn + 10 * stage.rank))}
            gradsum.broadcast_parameters(held)
            equal(held["a"].tolist(), [float(turn)] * 2)
            if stage.rank == 0 and turn == 0:
                stage.meet()
    gradsum.barrier()


@scenario(fails_job=True)
def a_root_that_is_ahead_hears_of_a_difference_later(stage: Stage) -> None:
    named = {name: torch.zeros(2) for name in stage.mine("ab", "a")}
    if stage.rank == 0:
        with mock.patch.object(same_names, "CHECK_TIMEOUT", 0.05):
            gradsum.broadcast_parameters(named)
        stage.meet()
        raises(MismatchError, gradsum.barrier, "Parameter.b", "2 tensors on rank 0")
    else:
        stage.meet()
        raises(MismatchError, lambda: gradsum.broadcast_parameters(named), "Parameter.b")
    stage.meet()  # whoever leaves first would be the other's error


@scenario()
def a_broadcast_whose_root_has_left_fails_by_name(stage: Stage) -> None:
    if stage.rank == 0:
        gradsum.shutdown()
        return
    for call in (
        lambda: gradsum.broadcast_parameters({"a": torch.zeros(2)}),
        lambda: gradsum.broadcast_object(None),
        lambda: hvd.broadcast(torch.zeros(2), 0, name="b"),
    ):
        raises(PeerLost, call, "rank 0 has left the job")


class Counted(nn.Linear):
    """Has more in its state than tensors."""

    calls = 0

    def get_extra_state(self) -> Any:
        return {"calls": self.calls}

    def set_extra_state(self, state: Any) -> None:
        self.calls = state["calls"]


@scenario()
def modules_with_more_than_tensors_are_wrapped_as_by_ddp(stage: Stage) -> None:
    model = nn.Sequential(Counted(2, 1, bias=False))
    nn.init.constant_(model[0].weight, stage.rank + 1.0)
    model[0].calls = stage.rank
    wrapped = gradsum.DistributedDataParallel(model)
    equal(model[0].weight.tolist(), [[1.0, 1.0]])
    equal(model[0].calls, stage.rank)
    wrapped(torch.full((1, 2), float(stage.rank))).sum().backward()
    equal(model[0].weight.grad.tolist(), [[0.5, 0.5]])
    gradsum.broadcast_parameters(wrapped.state_dict(), root_rank=1)
    equal(wrapped.state_dict()["module.0._extra_state"], {"calls": stage.rank})
