"""Programs that return the steps which the status shows for them. See test_counted_steps.py."""

import math

import torch

import gradsum
from gradsum.deploy.service.queries import ask
from gradsum.worker.session.global_session import default
from tests.promises.models import compute_loss, make_mlp, make_sgd, train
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
