"""Measuring and planning with real models. Ranks are threads."""

import threading
from types import SimpleNamespace

import pytest
import torch
from torch import nn, optim

from gradsum.errors import GradsumError
from gradsum.worker.model_parallel.pipeline import measure
from gradsum.worker.model_parallel.pipeline.analysis import analyze
from gradsum.worker.model_parallel.pipeline.planner import plan_pipelines
from gradsum.worker.model_parallel.pipeline.stage import Batch
from tests.worker.sharded_experts import run_ranks

BLOCK_BYTES = 4 * 4 * 4


def build(rows=2, blocks=8):
    model = nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(blocks)))
    model[-1].weight = model[0].weight
    model[1].requires_grad_(False)
    example = Batch((torch.ones(rows, 4), torch.ones(rows, 4)), {})
    return model, analyze(model, example, nn.MSELoss())


@pytest.mark.parametrize("rows", [(2, 2), (6, 2)])
def test_a_slower_device_gets_fewer_blocks(monkeypatch, rows):
    clock, models = threading.local(), [build(count) for count in rows]
    monkeypatch.setattr(measure, "time", SimpleNamespace(perf_counter=lambda: clock.now))

    def work(client):
        rank, clock.now = client.session.rank, 0.0

        def delay(module, args):
            clock.now += (1, 3)[rank] * len(args[0])

        for block in models[rank][0]:
            block.register_forward_pre_hook(delay)
        return [plan_pipelines(client, *models[rank], optim.Adam, stages=n) for n in (2, 1)]

    first, second = run_ranks(2, work)
    assert first == second
    assert first[0].pipelines == (((0, 1), (0, 6, 8)),)
    assert first[1].shares == pytest.approx((0.75, 0.25))


def test_the_memory_of_a_cut_by_hand(monkeypatch):
    monkeypatch.delattr(measure, "time_blocks")
    models = [build() for _ in range(3)]

    def work(client):
        rank = client.session.rank
        options = {"cut": [[3], []], "microbatches": 4, "memory": ["8GiB", 1e6, None][rank]}
        return plan_pipelines(client, *models[rank], lambda p: optim.SGD(p, 1, 0.9), **options)

    plan = run_ranks(3, work)[0]
    assert [each.memory for each in plan.costs.devices[:2]] == [8 << 30, 10**6]
    stages = [each for layout in plan.pipelines for each in plan.costs.estimate_memory(layout)]
    in_blocks = [[size / BLOCK_BYTES for size in each[:4]] for each in stages]
    assert in_blocks == [[3, 2, 2, 0], [5, 5, 5, 0], [7, 6, 6, 0]]
    assert stages[0].activations == 2 * sum(plan.costs.activation_bytes[:3]) > 0
    assert plan.shares == (0.5, 0.5) and "not measured" in str(plan)


@pytest.mark.parametrize("name", ["SGD", "AdamW", "Adagrad", "RMSprop", "Adafactor"])
def test_the_estimate_equals_the_real_optimizer_state(name):
    kind = getattr(optim, name)
    parameters = [nn.Parameter(torch.ones(s)) for s in [(300, 100), (200,), (80, 90, 3, 3)]]
    estimate = measure.estimate_state_bytes(parameters, kind)
    optimizer = kind(parameters)
    sum(each.sum() for each in parameters).backward()
    optimizer.step()
    for each in parameters:
        assert estimate[each] == sum(value.nbytes for value in optimizer.state[each].values())


def test_a_factory_that_ignores_its_argument_changes_no_weight():
    weight = nn.Parameter(torch.ones(1))
    weight.sum().backward()
    assert measure.estimate_state_bytes([weight], lambda _: optim.SGD([weight]))[weight] == 8
    assert weight == 1


def test_all_ranks_get_the_same_error_for_one_ranks_arguments():
    models, shorter = [build(), build()], dict(zip(("model", "info"), build(blocks=4), strict=True))
    cases = {
        "cut: [4] on rank 0, [3] on rank 1": {"cut": [3]},
        "stages: None on rank 0, 1 on rank 1": {"stages": 1},
        "model: 8 blocks": shorter,
        "rank 1: memory='much' is not a byte count": {"memory": "much"},
        "rank 1: memory=0 is not": {"memory": 0},
        "stage 1 of pipeline 0 (rank 1) has 100 B of memory": {"memory": 100},
    }

    def fail(client, change):
        model, info = models[client.session.rank]
        options = {"model": model, "info": info, "make_optimizer": optim.Adam, "cut": [4]}
        with pytest.raises(GradsumError) as caught:
            plan_pipelines(client, **options | (change if client.session.rank else {}))
        return str(caught.value)

    first, second = run_ranks(2, lambda client: [fail(client, each) for each in cases.values()])
    assert first == second
    for expected, found in zip(cases, first, strict=True):
        assert expected in found
