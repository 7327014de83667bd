"""AutoFreeze with real servers: bytes on the wire, and decisions while the membership changes."""

import time
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

import gradsum
import gradsum.torch
from tests.e2e.stage import scenario
from tests.support.polling import until
from tests.support.process_groups import process_group
from tests.worker.freezing.helpers import RULE, Encoder, make_adamw, train


def check_bytes(stage, way):
    """The weights are too large to be packed. A frozen tensor in a pack still costs a bitmap."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(12)))
    optimizer, sent = make_adamw(model.parameters()), []
    gradsum.AutoFreeze(model, optimizer, schedule={3: 6})
    if way == "optimizer":
        with mock.patch(
            "gradsum.worker.data_parallel.optimizer.machine_buckets.BUCKET_BYTES", 2 << 20
        ):
            gradsum.DistributedOptimizer(optimizer, model=model)
    else:
        model = nn.parallel.DistributedDataParallel(model)
    if way == "attach":
        gradsum.torch.attach(model)
    for _ in range(6):
        before = stage.counters()["pushed_plain"]
        optimizer.zero_grad()
        model(torch.randn(4, 512) + stage.rank).sum().backward()
        optimizer.step()
        sent.append(stage.counters()["pushed_plain"] - before)
    assert abs(sent[5] / sent[2] - 0.5) < 0.005, (way, sent)
    stage.same(*model.parameters())


@scenario(services=("keys",), long=True)
def freezing_half_of_the_blocks_halves_the_bytes(stage):
    for way, backend in {"optimizer": "gloo", "attach": "gloo", "backend": "gradsum"}.items():
        store = dist.FileStore(str(stage.folder / f"freezing.{way}"), stage.size)
        with process_group(backend, store, stage.rank, stage.size):
            check_bytes(stage, way)


@scenario(ranks=(4,), services=("keys group",), long=True)
def freezing_skips_the_buckets_of_a_machine(stage):
    store = dist.FileStore(str(stage.folder / "freezing.group"), stage.size)
    with (
        mock.patch(
            "gradsum.worker.data_parallel.hierarchical.ranks.machine", lambda: str(stage.rank // 2)
        ),
        process_group("gloo", store, stage.rank, stage.size),
    ):
        check_bytes(stage, "optimizer")


def set_up():
    model = Encoder()
    optimizer = gradsum.DistributedOptimizer(make_adamw(model.parameters()), model=model)
    return model, optimizer, gradsum.AutoFreeze(model, optimizer, **RULE)


@scenario(services=("keys",), long=True)
def freezing_goes_on_when_a_rank_has_no_more_data(stage):
    model, optimizer, freezer = set_up()
    train(model, optimizer, range(stage.mine(1, 5)), stage.rank)
    gradsum.join()
    assert freezer.frozen == stage.mine(0, 3)
    stage.same(*model.parameters())


@scenario(services=("keys elastic",), long=True)
def freezing_includes_a_worker_that_joins_late(stage):
    def start():
        model, optimizer, freezer = set_up()
        return gradsum.State(model=model, optimizer=optimizer, together=0), freezer

    state, freezer = start()
    train(state.model, state.optimizer, state.steps(3), stage.rank)
    if stage.rank:
        job = stage.session.settings.job
        gradsum.shutdown()
        stage.meet()
        stage.enter(job=job)
        state, freezer = start()
    else:
        until(lambda: gradsum.size() == 1, 60.0, "rank 1 has left")
        stage.meet()
    for step in state.steps(1000):
        train(state.model, state.optimizer, [step], stage.rank)
        state.together += gradsum.size() == 2
        if state.together == 5:
            break
        time.sleep(0.02)
    assert freezer.frozen >= 3 and not state.model.embedding.weight.requires_grad
    stage.same(*state.model.parameters())
    return freezer.frozen
