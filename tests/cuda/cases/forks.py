"""A forked loader aborts on a real GPU if its garbage collector frees a CUDA event.

So training must leave no such garbage. Each case returns whether such a loader survives.
"""

import torch
import torch.distributed as dist
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

from tests.cuda.cases.common import SIZE, child_survives, make_model, train


def _shard_and_fork(*shape):
    names = ("replicate", "shard")[-len(shape) :]
    mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=names)
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)
    model = make_model()
    for module in *model, model:
        fully_shard(module, mesh=mesh, mp_policy=policy)
    return child_survives(lambda: train(model, steps=2))


def leaked_event():
    def leak():
        cycle = [torch.cuda.current_stream().record_event()]
        cycle.append(cycle)

    return child_survives(leak)


def ddp():
    model = DistributedDataParallel(make_model())
    return child_survives(lambda: train(model, steps=2))


def fsdp2():
    return _shard_and_fork(SIZE)


def hsdp():
    return _shard_and_fork(2, SIZE // 2)
