"""One call of every public function, in a job of one process: what kind of value does it return?"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import gradsum
import gradsum.horovod as hvd
import gradsum.moe
import gradsum.torch
from gradsum.config import load
from tests.support.process_groups import KEPT, process_group


def _tensor() -> torch.Tensor:
    return torch.ones(3)


def _optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1)


def _wrapped(wrap: Callable[..., Any] = gradsum.DistributedOptimizer, **how: Any) -> Any:
    model = nn.Linear(2, 1)
    return wrap(_optimizer(model), named_parameters=model.named_parameters(), **how)


def _crossing() -> Any:
    model = nn.Linear(2, 1)
    return gradsum.CrossBarrier(model, _optimizer(model), model.named_parameters())


def _resumed() -> None:
    gradsum.suspend()
    gradsum.resume(1, 1)


def _ran() -> int:
    gradsum.shutdown()
    try:
        return gradsum.run(lambda: 7)
    finally:
        gradsum.init(load({}, {}))


def _attached() -> Any:
    with process_group("gradsum", dist.HashStore(), 0, 1):
        model = gradsum.torch.attach(nn.parallel.DistributedDataParallel(nn.Linear(2, 1)))
        return dist.get_backend(), type(model) is nn.parallel.DistributedDataParallel


def _node_group() -> Any:
    returned = gradsum.torch.init_node_group()
    KEPT.append(dist.group.WORLD)
    dist.destroy_process_group()
    gradsum.shutdown()  # a job keeps its node
    gradsum.init(load({}, {}))
    return returned


def _steps() -> Any:
    state = gradsum.State(best=0.5)
    return [*state.steps(2), state]


def _local_steps(wrap: Callable[..., Any], optimizers: int) -> Any:
    model = nn.Linear(2, 1)
    made = wrap(model, *(_optimizer(model) for _ in range(optimizers)), sync_every=2)
    with made as entered:
        return [made, entered, entered.flush()]


def _checkpoint() -> Any:
    model = nn.Linear(2, 1)
    with tempfile.TemporaryDirectory() as folder:
        saved = gradsum.save_checkpoint(folder, model, step=1)
        return [saved, gradsum.load_checkpoint(folder, model)]


def _clipped() -> Any:
    model = nn.Linear(3, 1)
    model(_tensor()).backward()
    return gradsum.clip_grad_norm_(model.parameters(), 1.0)


def _routed(call: Callable[[nn.Module], Any]) -> Any:
    layer = gradsum.moe.MoE(3, 2)
    output = layer(torch.ones(2, 3))
    return [output, call(layer)]


def _upcycled() -> bool:
    model = nn.ModuleDict({"mlp": nn.Sequential(nn.Linear(2, 2))})
    return gradsum.moe.replace(model, 2) is model


def _sharded() -> bool:
    layer = gradsum.moe.MoE(3, 2)
    return gradsum.moe.shard(layer) is layer


NOT_CALLED = {
    "gradsum.horovod.add_process_set",  # needs two ranks; programs.py calls it
    "gradsum.huggingface.elastic",  # needs transformers; samples/v0_4_0 calls it
    "gradsum.load_pretrained",  # needs transformers, which is optional
}

CALLS: dict[str, Callable[[], Any]] = {
    "gradsum.CrossBarrier": _crossing,
    "gradsum.DiLoCo": lambda: _local_steps(gradsum.DiLoCo, 2),
    "gradsum.DistributedDataParallel": lambda: gradsum.DistributedDataParallel(nn.Linear(2, 1)),
    "gradsum.DistributedOptimizer": _wrapped,
    "gradsum.LocalSGD": lambda: _local_steps(gradsum.LocalSGD, 1),
    "gradsum.State": _steps,
    "gradsum.assert_in_sync": lambda: gradsum.assert_in_sync(nn.Linear(2, 1)),
    "gradsum.barrier": gradsum.barrier,
    "gradsum.broadcast_object": lambda: gradsum.broadcast_object({"a": (1, 2.0)}, name="o"),
    "gradsum.broadcast_optimizer_state": lambda: gradsum.broadcast_optimizer_state(_wrapped()),
    "gradsum.broadcast_parameters": lambda: gradsum.broadcast_parameters({"p": _tensor()}),
    "gradsum.clip_grad_norm_": _clipped,
    "gradsum.declare": lambda: gradsum.declare("declared", gradsum.Policy()),
    "gradsum.flush": gradsum.flush,
    "gradsum.full_state_dict": lambda: gradsum.full_state_dict(nn.Linear(2, 1)),
    "gradsum.get_pushpull_speed": gradsum.get_pushpull_speed,
    "gradsum.init": lambda: [gradsum.shutdown(), gradsum.init(load({}, {}))],
    "gradsum.is_initialized": gradsum.is_initialized,
    "gradsum.is_leader": gradsum.is_leader,
    "gradsum.join": gradsum.join,
    "gradsum.load_checkpoint": _checkpoint,
    "gradsum.local_rank": gradsum.local_rank,
    "gradsum.local_size": gradsum.local_size,
    "gradsum.mark_step": gradsum.mark_step,
    "gradsum.poll": lambda: gradsum.poll(gradsum.push_pull_async(_tensor(), name="polled")),
    "gradsum.push_pull": lambda: [
        gradsum.push_pull(_tensor(), name="one"),
        gradsum.push_pull([_tensor(), _tensor().double()], name="many"),
        gradsum.push_pull(torch.ones(2, dtype=torch.int64), average=False, name="whole"),
    ],
    "gradsum.push_pull_async": lambda: gradsum.push_pull_async(_tensor(), name="begun"),
    "gradsum.push_pull_async_inplace": lambda: gradsum.push_pull_async_inplace(
        _tensor(), name="begun in place"
    ),
    "gradsum.push_pull_inplace": lambda: gradsum.push_pull_inplace(_tensor(), name="in place"),
    "gradsum.rank": gradsum.rank,
    "gradsum.resume": _resumed,
    "gradsum.run": _ran,
    "gradsum.save_checkpoint": _checkpoint,
    "gradsum.shutdown": lambda: [gradsum.shutdown(), gradsum.init(load({}, {}))],
    "gradsum.size": gradsum.size,
    "gradsum.suspend": lambda: [gradsum.suspend(), gradsum.resume(1, 1)],
    "gradsum.synchronize": lambda: gradsum.synchronize(
        gradsum.push_pull_async(_tensor(), name="awaited")
    ),
    "gradsum.horovod.DistributedOptimizer": lambda: _wrapped(hvd.DistributedOptimizer, op=hvd.Sum),
    "gradsum.horovod.allgather": lambda: hvd.allgather(_tensor()),
    "gradsum.horovod.allgather_async": lambda: hvd.allgather_async(_tensor()).wait(),
    "gradsum.horovod.allgather_object": lambda: hvd.allgather_object({"a": 1}),
    "gradsum.horovod.allreduce": lambda: hvd.allreduce(_tensor(), name="r"),
    "gradsum.horovod.allreduce_": lambda: hvd.allreduce_(_tensor(), op=hvd.Sum),
    "gradsum.horovod.allreduce_async": lambda: hvd.allreduce_async(_tensor()).wait(),
    "gradsum.horovod.allreduce_async_": lambda: hvd.allreduce_async_(_tensor()).wait(),
    "gradsum.horovod.alltoall": lambda: [hvd.alltoall(_tensor()), hvd.alltoall(_tensor(), [3])],
    "gradsum.horovod.alltoall_async": lambda: hvd.synchronize(hvd.alltoall_async(_tensor())),
    "gradsum.horovod.barrier": hvd.barrier,
    "gradsum.horovod.broadcast": lambda: hvd.broadcast(_tensor(), 0),
    "gradsum.horovod.broadcast_": lambda: hvd.broadcast_(_tensor(), 0, name="b"),
    "gradsum.horovod.broadcast_async": lambda: hvd.broadcast_async(_tensor(), 0).wait(),
    "gradsum.horovod.broadcast_async_": lambda: hvd.broadcast_async_(_tensor(), 0).wait(),
    "gradsum.horovod.broadcast_object": lambda: hvd.broadcast_object((1, 2.0)),
    "gradsum.horovod.broadcast_optimizer_state": lambda: hvd.broadcast_optimizer_state(
        _wrapped(), 0
    ),
    "gradsum.horovod.broadcast_parameters": lambda: hvd.broadcast_parameters({"p": _tensor()}, 0),
    "gradsum.horovod.cross_rank": hvd.cross_rank,
    "gradsum.horovod.cross_size": hvd.cross_size,
    "gradsum.horovod.elastic.run": lambda: hvd.elastic.run(lambda state: state.epoch)(
        hvd.elastic.ObjectState(epoch=1)
    ),
    "gradsum.horovod.grouped_allgather": lambda: hvd.grouped_allgather([_tensor(), _tensor()]),
    "gradsum.horovod.grouped_allgather_async": lambda: hvd.synchronize(
        hvd.grouped_allgather_async([_tensor(), _tensor()])
    ),
    "gradsum.horovod.grouped_allreduce": lambda: hvd.grouped_allreduce([_tensor(), _tensor()]),
    "gradsum.horovod.grouped_allreduce_": lambda: hvd.grouped_allreduce_([_tensor(), _tensor()]),
    "gradsum.horovod.grouped_allreduce_async": lambda: hvd.synchronize(
        hvd.grouped_allreduce_async([_tensor(), _tensor()])
    ),
    "gradsum.horovod.grouped_allreduce_async_": lambda: hvd.synchronize(
        hvd.grouped_allreduce_async_([_tensor(), _tensor()])
    ),
    "gradsum.horovod.grouped_reducescatter": lambda: hvd.grouped_reducescatter(
        [_tensor(), _tensor()]
    ),
    "gradsum.horovod.grouped_reducescatter_async": lambda: hvd.synchronize(
        hvd.grouped_reducescatter_async([_tensor(), _tensor()])
    ),
    "gradsum.horovod.init": lambda: [gradsum.shutdown(), hvd.init()],
    "gradsum.horovod.is_homogeneous": hvd.is_homogeneous,
    "gradsum.horovod.join": hvd.join,
    "gradsum.horovod.ccl_built": hvd.ccl_built,
    "gradsum.horovod.poll": lambda: hvd.poll(hvd.allreduce_async(_tensor())),
    "gradsum.horovod.rank": hvd.rank,
    "gradsum.horovod.reducescatter": lambda: hvd.reducescatter(_tensor()),
    "gradsum.horovod.reducescatter_async": lambda: hvd.synchronize(
        hvd.reducescatter_async(_tensor())
    ),
    "gradsum.horovod.remove_process_set": lambda: hvd.remove_process_set(hvd.global_process_set),
    "gradsum.horovod.size": hvd.size,
    "gradsum.horovod.sparse_allreduce_async": lambda: hvd.sparse_allreduce_async(
        _tensor().to_sparse(), "rows"
    )(),
    "gradsum.horovod.synchronize": lambda: hvd.synchronize(hvd.allreduce_async(_tensor())),
    "gradsum.moe.balance_loss": lambda: _routed(gradsum.moe.balance_loss),
    "gradsum.moe.replace": _upcycled,
    "gradsum.moe.shard": _sharded,
    "gradsum.moe.stats": lambda: _routed(gradsum.moe.stats),
    "gradsum.torch.attach": _attached,
    "gradsum.torch.init_node_group": _node_group,
}
