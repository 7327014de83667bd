"""Experts that get their tokens by machine, in each way, with a GradScaler and clipping."""

import contextlib
import math
import types
from unittest import mock

import torch
import torch.distributed as dist

import gradsum
import gradsum.moe
from gradsum.errors import UsageError
from gradsum.worker.model_parallel.moe import shard
from tests.combinations.cases import TOPOLOGIES
from tests.combinations.ways import WAYS
from tests.combinations.worker import MACHINE_ID
from tests.e2e.stage import Scenario
from tests.support.process_groups import process_group
from tests.worker.sharded_experts import WIDTH, make_model

RANKS = 4
REFUSED = ("local_sgd", "diloco", "slack")
CASES = [f"experts-{way}-{topology}" for way in WAYS for topology in ("direct", "group")]
QUICK = ["experts-attach-group", "experts-slack-direct"]


def train(script, ranks, no_sync, clip, synchronize=lambda: None):
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    for step in range(4):
        for part in range(2):
            with contextlib.nullcontext() if part else no_sync():
                for rank in ranks:
                    generator = torch.Generator().manual_seed(100 * rank + 2 * step + part)
                    tokens = torch.randn(3 + rank, WIDTH, generator=generator).double()
                    loss = script.forward(tokens).square().mean() / len(ranks)
                    scaler.scale(loss * (math.inf if (rank, step) == (1, 2) else 1)).backward()
        synchronize()
        scaler.unscale_(script.optimizer)
        clip(script.model.parameters(), 0.5)
        scaler.step(script.optimizer)
        scaler.update()
        script.optimizer.zero_grad()
    assert scaler.get_scale() == 4


def make_script(model):
    return types.SimpleNamespace(
        model=model,
        forward=model,
        optimizer=torch.optim.SGD(model.parameters(), 0.1),
        elastic=False,
        bucket_cap_mb=1,
        has_unused_parameters=False,
    )


def run_case(stage):
    _, name, topology = stage.name.split("-")
    model = make_model(experts=8, top_k=3).double()
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(shard, "machine", lambda: str(stage.rank // 2)))
        if topology == "group":
            stack.enter_context(mock.patch(MACHINE_ID, lambda: str(stage.rank // 2)))
        if WAYS[name].backend or topology == "group":
            store = dist.FileStore(str(stage.folder / "store"), stage.size)
            backend = WAYS[name].backend or "gloo"
            stack.enter_context(process_group(backend, store, stage.rank, stage.size))
        gradsum.moe.shard(model, by_machine=True)
        script = make_script(model)
        try:
            way = WAYS[name](script, "none", stack)
        except UsageError as error:
            stage.meet()
            return {"refusal": str(error)}
        train(script, [stage.rank], way.no_sync, gradsum.clip_grad_norm_, way.synchronize)
        way.flush()
        found = dict(gradsum.full_state_dict(model))
    plain = make_script(make_model(experts=8, top_k=3).double())
    train(plain, range(stage.size), contextlib.nullcontext, torch.nn.utils.clip_grad_norm_)
    torch.testing.assert_close(found, dict(plain.model.state_dict()), rtol=0, atol=1e-7)
    return {"refusal": ""}


def make_scenario(case):
    service = TOPOLOGIES[case.rpartition("-")[2]].service
    return Scenario(case, run_case, RANKS, service, limit=30.0, long=False, fails_job=False)


run_case.scenarios = [make_scenario(case) for case in CASES]
