"""Gradients of sums, scaled integers, and the order of Horovod's calls."""

from __future__ import annotations

from unittest import mock

import torch

import gradsum
import gradsum.horovod as hvd
from gradsum.errors import MismatchError
from gradsum.worker.calls import negotiation
from tests.e2e.scenarios.api_semantics import raises
from tests.e2e.stage import equal, scenario
from tests.support.polling import until


def compute_gradient(stage, reduce):
    """Return 1 if the result of ``reduce`` is a constant, and 2 if it is differentiable."""
    x = torch.tensor(stage.rank + 1.0, requires_grad=True)
    (reduce(x) + x).backward()
    return x.grad.item()


@scenario()
def a_gradient_flows_unless_the_script_turns_it_off(stage):
    def push_pull(**choice):
        return compute_gradient(stage, lambda x: gradsum.push_pull(x, name="x", **choice))

    def grouped(**choice):
        return compute_gradient(stage, lambda x: hvd.grouped_allreduce([x], **choice)[0])

    for setting in (True, False, None):
        stage.again(differentiable=setting)
        with stage.listening():
            for call in (push_pull, grouped):
                equal([call(differentiable=True), call(differentiable=False)], [2.0, 1.0])
            equal(grouped(), 1.0 if setting is False else 2.0)
            equal(compute_gradient(stage, hvd.allreduce), 2.0)
            equal([push_pull(), push_pull()], [1.0 if setting is False else 2.0] * 2)
    equal(stage.notices, [])


@scenario()
def scaled_integers_are_rounded_toward_zero(stage):
    count = torch.tensor(7 + stage.rank)
    with stage.listening():
        equal(hvd.allreduce(count, op=hvd.Sum, prescale_factor=2).item(), 30)
        equal(hvd.allreduce(count.float(), op=hvd.Sum, prescale_factor=0.5).item(), 7.5)
        equal(hvd.allreduce(count, op=hvd.Sum, prescale_factor=1 / 20).item(), 0)
    equal(stage.notices, [])


@scenario(ranks=(3,), services=("plain",))
def unnamed_calls_match_by_shape_or_fail_on_all_ranks(stage):
    sizes = [1, 2, 3]
    order = sizes[stage.rank :] + sizes[: stage.rank]
    for _ in range(2):
        handles = {n: hvd.allreduce_async(torch.full((n,), 1.0 * n * stage.rank)) for n in order}
        for n in order:
            until(handles[n].poll, 20.0, "the sum is done")
            equal(hvd.synchronize(handles[n]).tolist(), [1.0 * n] * n)
        odd = hvd.allreduce_async(torch.ones(4 + (stage.rank == 2)))
        equal(hvd.allreduce(torch.tensor(1.0 * stage.rank)).item(), 1.0)
        raises(MismatchError, odd.wait, "float32[4]", "float32[5]")


@scenario()
def the_root_of_horovods_broadcast_may_be_ahead(stage):
    def broadcast_all():
        for turn, name in enumerate(("x", "x", None, None)):
            held = torch.tensor([10.0 * stage.rank + turn])
            equal(hvd.broadcast_(held, 0, name).item(), float(turn))
            held.fill_(-1)

    with mock.patch.object(negotiation, "CHECK_TIMEOUT", 0.05):
        if stage.rank == 0:
            broadcast_all()
        hvd.barrier()
        if stage.rank == 1:
            broadcast_all()
    equal(hvd.allreduce(torch.tensor(2.0 * stage.rank)).item(), 1.0)
