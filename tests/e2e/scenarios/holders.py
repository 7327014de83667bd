"""Sharded experts under each way to average gradients, against one process."""

import contextlib
import copy
import itertools

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum.horovod
import gradsum.moe
import gradsum.torch
from gradsum.errors import UsageError
from tests.e2e.scenarios.grouped import machines
from tests.e2e.stage import close, scenario
from tests.support.process_groups import process_group

PASSES = (1, 1, 1, 2, 1, 3, 1, 2)


def join_group(stage, backend):
    store = dist.FileStore(str(stage.folder / f"store.{backend}"), stage.size)
    return process_group(backend, store, stage.rank, stage.size)


def make_model():
    """The last layer has one expert, so that some ranks have no parameter of it."""
    torch.manual_seed(0)
    last = gradsum.moe.MoE(8, 1, top_k=1, expert=nn.Linear(8, 8))
    return nn.Sequential(nn.Linear(8, 8), gradsum.moe.MoE(8, 3), last)


def wrap(way, model, optimizer):
    """Return the module to call, and its no_sync."""
    if way.endswith("ddp"):
        kind = gradsum.DistributedDataParallel if way == "gradsum_ddp" else DistributedDataParallel
        ddp = gradsum.torch.attach(kind(model)) if way == "attached_ddp" else kind(model)
        return ddp, ddp.no_sync
    if way == "horovod":
        gradsum.horovod.DistributedOptimizer(optimizer)
    else:
        gradsum.DistributedOptimizer(optimizer, model=model, cross_barrier=way == "cross_barrier")
    return model, optimizer.no_sync


def train_and_compare(stage, way, replicas):
    whole = make_model()
    model = copy.deepcopy(whole)
    gradsum.moe.shard(model, replicas=replicas)
    plain, optimizer = (torch.optim.SGD(m.parameters(), 0.1, 0.5) for m in (whole, model))
    forward, no_sync = wrap(way, model, optimizer)
    scaler = torch.amp.GradScaler("cpu", 4.0, enabled=way != "cross_barrier")
    for step, passes in enumerate(PASSES):
        plain.zero_grad()
        optimizer.zero_grad()
        for index, data in enumerate(torch.randn(passes, stage.size, 5, 8)):
            whole(data).square().mean().backward()
            with no_sync() if passes == 3 and index == 0 else contextlib.nullcontext():
                scaler.scale(forward(data[stage.rank]).square().mean()).backward()
        if step % 2:
            scaler.unscale_(optimizer)
            norm = gradsum.clip_grad_norm_(model.parameters(), 0.05)
            close(norm, nn.utils.clip_grad_norm_(whole.parameters(), 0.05), what=way)
            stage.same(norm)
        plain.step()
        scaler.step(optimizer)
        scaler.update()
    gradsum.broadcast_parameters(model.state_dict(), root_rank=1)
    gradsum.broadcast_optimizer_state(optimizer, root_rank=1)
    gradsum.assert_in_sync(model)
    gradsum.moe.shard(whole := copy.deepcopy(whole), replicas=replicas)
    torch.testing.assert_close(model.state_dict(), whole.state_dict(), rtol=0, atol=1e-6)


@scenario(ranks=(4,))
def replicated_experts_train_like_one_process(stage):
    train_and_compare(stage, "optimizer", replicas=2)


@scenario(ranks=(4,), services=("plain", "keys relay", "keys group"), long=True, limit=60.0)
def sharded_experts_train_under_every_wrapper(stage):
    ways = "optimizer", "horovod", "cross_barrier", "gradsum_ddp", "torch_ddp", "attached_ddp"
    with machines(stage), join_group(stage, "gloo"):
        for way, replicas in itertools.product(ways, (1, 2)):
            train_and_compare(stage, way, replicas)
        train_and_compare(stage, "optimizer", replicas=4)
    stage.again()
    with machines(stage), join_group(stage, "gradsum"):
        train_and_compare(stage, "torch_ddp", replicas=2)


@scenario(long=True, limit=60.0)
def other_kinds_of_sharding_refuse_sharded_experts(stage):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.optim import ZeroRedundancyOptimizer

    gradsum.moe.shard(model := make_model())
    with pytest.raises(UsageError, match=r"suspend\(\) does not support"):
        gradsum.suspend()
    with join_group(stage, "gloo"):
        with pytest.raises(UsageError, match="ZeroRedundancyOptimizer does not support"):
            ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
        with pytest.raises(UsageError, match="FSDP does not support"):
            fully_shard(model, mesh=init_device_mesh("cpu", (stage.size,)))
        stage.meet()
