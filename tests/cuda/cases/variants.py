"""Default groups with other backends and devices. Each case creates its own."""

import os
from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from tests.cuda.cases import calls, order
from tests.cuda.cases.common import DEVICE, LOCAL, RANK, SIZE, make_model


@contextmanager
def _default_group(backend, device=DEVICE):
    torch.cuda.set_device(device or DEVICE)
    store = dist.FileStore(os.path.abspath(f"store of {backend}"), SIZE)
    dist.init_process_group(backend, store=store, rank=RANK, world_size=SIZE, device_id=device)
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


def _use(backend):
    if not dist.is_backend_available(backend):
        return None
    with _default_group(backend):
        values = [calls.names(), order.only_the_last_sum_is_awaited(), order.in_a_subgroup()]
        return [*values, calls.ring(), calls.sums_of_a_split_group()]


def nccl2():
    return _use("nccl2")


def nccl_legacy():
    return _use("nccl-legacy")


def nccl_lazy():
    return _use("nccl-lazy")


def beside_gloo():
    return _use("cpu:gloo,cuda:nccl")


def subgroup_with_another_name():
    """The subgroups lie within machines, since a job with keys refuses any other."""
    with _default_group("nccl", device=None):  # torch 2.14 cannot split one class from another
        group, _ = dist.new_subgroups(torch.cuda.device_count(), backend="nccl2")
        tensor = torch.ones(1, device=DEVICE) + RANK
        dist.all_reduce(tensor, group=group)
        return [type(group).__name__, tensor.item()]


def large_coalesced_sum():
    tensors = [torch.full((1 << 17,), RANK + 1.0, device=DEVICE) for _ in range(2)]
    with _default_group(None), dist.distributed_c10d._coalescing_manager():
        for tensor in tensors:
            dist.all_reduce(tensor)
    return [tensor[-1].item() for tensor in tensors]


def aborts():
    with _default_group("cuda:nccl,cpu:gloo"):
        group, tensor = dist.new_group(), torch.ones(1, device=DEVICE) + RANK
        dist.all_reduce(tensor, dist.ReduceOp.MAX, group)
        dist.barrier()
        dist.distributed_c10d._abort_process_group(group)
        dist.all_reduce(tensor)
        dist.barrier()
        dist.distributed_c10d._abort_process_group()
    return tensor.item()


def gpus_in_reverse_order():
    """A backend that is not told its GPU takes that of the local rank."""
    device = torch.device("cuda", torch.cuda.device_count() - 1 - LOCAL)
    with _default_group("cuda:nccl", device):
        model = DistributedDataParallel(make_model(width=8).to(device), device_ids=[device])
        model(torch.full((8,), RANK + 1.0, device=device)).sum().backward()
        gradient = model.module[0][0].bias.grad
        dist.broadcast(gradient, 1, dist.new_group())
        return gradient.tolist()
