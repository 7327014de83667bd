"""F7: windows of a few pushes never block a job, in whichever order its ranks submit."""

import math
import random
from dataclasses import replace

import pytest

from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.scheduler.transfer import flow_control
from gradsum.scheduler.transfer.transfer_queue import TransferQueue
from gradsum.scheduler.transfer.window import Unanswered
from tests.sim.cluster import Hang, run
from tests.sim.machines import settle
from tests.sim.mutants import skip
from tests.sim.running import running
from tests.sim.workload import draw

KINDS = {
    "plain": draw,
    "losses": lambda seed: draw(seed, losses=True),
    "relays": lambda seed: settle(draw(seed, losses=True), seed),
    "running values": lambda seed: running(seed, losses=True),
}


def run_with_window(patch, job):
    """Run a job with shuffled orders and absent tensors, and check that its windows end empty."""
    rng = random.Random(job.seed ^ 0xF7)
    nbytes = rng.choice((1, 600, 2_000))
    patch.setattr(flow_control, "compute_window", lambda *_: nbytes)
    job = replace(job, skew=None, placed=False, level=rng.random() < 0.5)
    if not job.additions:
        job.pivot = "pivot"
        job.early.append(TensorSpec(job.pivot, "float32", "float32", (9,), Policy(), 1))
    for name, lane in run(job)._lanes().items():
        if lane.unanswered.nbytes or lane.requested:
            raise Hang(f"{name}: {lane.unanswered.nbytes} bytes stay unanswered\n{job}")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(20, 500), marks=pytest.mark.long)])
def test_seeds(kind, seeds, monkeypatch):
    for seed in seeds:
        run_with_window(monkeypatch, KINDS[kind](seed))


def test_a_parked_sum_answers_a_push_that_was_retransmitted_after_it(monkeypatch):
    run_with_window(monkeypatch, KINDS["relays"](492))


def test_a_relay_with_only_lost_and_exhausted_ranks_awaits_no_sum(monkeypatch):
    run_with_window(monkeypatch, KINDS["relays"](446))


def test_progress_needs_no_reminder(monkeypatch):
    skip(monkeypatch, TransferQueue, "expedite")
    for seed in range(10):
        run_with_window(monkeypatch, draw(seed))


def no_push_is_ever_overdue(patch):
    patch.setattr(flow_control, "OVERDUE", math.inf)


def a_sum_does_not_answer_its_push(patch):
    skip(patch, Unanswered, "remove")


@pytest.mark.parametrize("plant", [no_push_is_ever_overdue, a_sum_does_not_answer_its_push])
def test_planted_bug_is_found(plant, monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(Hang):
        plant(patch)
        for seed in range(100):
            run_with_window(patch, draw(seed))
    run_with_window(monkeypatch, draw(seed))
