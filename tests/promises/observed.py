"""Programs whose steps, copies and guards an earlier release got right. See test_observed.py."""

from __future__ import annotations

import contextlib
import copy
import math
import pickle

import torch
from torch import nn

import gradsum
import gradsum.torch
from gradsum.deploy.commands.status import ask
from gradsum.errors import NonFinite
from gradsum.worker.session.global_session import default
from tests.promises.models import compute_loss, flatten, make_batch, make_mlp, make_sgd, train
from tests.promises.nodes import in_nodes
from tests.support.daemons import START
from tests.support.polling import until


def report_status():
    """Return the coordinator's status of the job, after a new heartbeat of this rank."""
    session = default.get().session
    session.job.notes["probe"] = probe = session.job.notes.get("probe", 0) + 1
    session.io_thread.post(session.protocol.send_heartbeat_soon)
    found = {}

    def has_arrived():
        found.update(ask(session.settings.coordinator, START, job=session.settings.job))
        return found["members"][session.rank]["info"].get("probe") == probe

    until(has_arrived, START, "the heartbeat has arrived")
    return found


def count_steps(step, count):
    """Take steps, and return how many the status shows and whether it has their duration."""
    for number in range(count):
        step(number)
        if number == count - 2:
            report_status()
    member = report_status()["members"][gradsum.rank()]
    gradsum.barrier()
    return member["step"], member["step_time"] > 0


def wrap(name, **options):
    model = make_mlp()
    optimizer = make_sgd(model, **options)
    return model, gradsum.DistributedOptimizer(optimizer, model.named_parameters(name))


def sum_by_hand(_):
    gradsum.push_pull(torch.ones(8), name="gradient")


def steps_of_push_pull():
    return count_steps(sum_by_hand, 5)


def steps_of_a_state():
    steps = gradsum.State(weights=torch.zeros(8)).steps(100)
    return count_steps(lambda _: [sum_by_hand(next(steps)), sum_by_hand(0)], 5)


def steps_beside_an_unused_optimizer():
    _optimizer = make_sgd(make_mlp())
    return count_steps(sum_by_hand, 30)


def sums_before_the_first_step():
    _model, _optimizer = wrap("model")
    return count_steps(sum_by_hand, 5)


def steps_of_two_optimizers():
    pairs = wrap("discriminator"), wrap("generator")
    return count_steps(lambda step: [train(*pair, [step]) for pair in pairs], 5)


def steps_of_folds():
    folds = [wrap(f"fold {number}") for number in range(5)]
    return count_steps(lambda step: train(*folds[step // 4], [step]), 20)


def skipped_steps():
    pairs, scaler = (wrap("plain"), wrap("fused", fused=True)), torch.amp.GradScaler("cpu")

    def step(number):
        model, optimizer = pairs[number // 5]
        optimizer.zero_grad()
        factor = math.inf if number % 5 == 1 else 1
        scaler.scale(compute_loss(model, number) * factor).backward()
        scaler.step(optimizer)
        scaler.update()

    return count_steps(step, 10)


def work_in_the_status():
    sum_by_hand(0)
    status = report_status()
    gradsum.barrier()
    members = status["members"][gradsum.rank()], *status["servers"]
    return [0 < member["info"]["work"] < 1 for member in members]


@in_nodes(1)
def copies_of_a_model():
    """Return whether each step's pickle and copies name gradsum, and whether a copy computes."""
    model = make_mlp()
    wrapped = gradsum.torch.attach(nn.parallel.DistributedDataParallel(model))
    optimizer, named, (inputs, _) = make_sgd(model), [], make_batch(0)
    for step in range(5):
        train(wrapped, optimizer, [step])
        copies = model, copy.copy(model), copy.deepcopy(model), copy.deepcopy(wrapped).module
        named.append(any(b"gradsum" in pickle.dumps(each) for each in copies))
        if step == 1:
            best, expected = copy.deepcopy(model), model(inputs)
    if not hasattr(torch.jit, "script"):  # torch 2.16 has no TorchScript
        return named, best(inputs).equal(expected)
    return named, torch.jit.script(best)(inputs).equal(expected)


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


def guard_and_local_optimizers():
    kinds = torch.optim.SGD, SkippingSGD, make_cleaning_sgd, CountingAdam
    return [*map(fit_scale, kinds), fit_scale(CountingAdam, (math.nan, 1.0))]


def guard_and_an_optimizer_that_clips():
    def create(parameters, lr):
        optimizer = torch.optim.SGD(parameters, lr)
        optimizer.register_step_pre_hook(lambda *_: nn.utils.clip_grad_value_(parameters, 1.0))
        return optimizer

    return fit_scale(create, (1.0, math.inf, 1.0))


def guard_of_0_3():
    model, optimizer = wrap("model")
    with contextlib.suppress(NonFinite):
        train(model, optimizer, [0], lambda *given: compute_loss(*given) * math.nan)
    return fit_scale(torch.optim.SGD), flatten(model).equal(flatten(make_mlp()))


guard_and_local_optimizers.variables = {"GRADSUM_NAN_GUARD": "1"}
guard_and_an_optimizer_that_clips.variables = {"GRADSUM_NAN_GUARD": "1"}
guard_of_0_3.variables = {"GRADSUM_NAN_GUARD": "1", "GRADSUM_BEHAVIOR": "0.3"}
