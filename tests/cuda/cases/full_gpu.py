"""NCCL connects while torch's cache, or live tensors, fill the GPU."""

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from tests.cuda.cases.common import DEVICE, RANK, SIZE

LENGTH = 1 << 18


def _fill_gpu():
    """Return tensors that leave 256 MiB free. They are never written, so they cost no RAM."""
    torch.cuda.empty_cache()
    whole, rest = divmod(torch.cuda.mem_get_info()[0] - (256 << 20), 1 << 30)
    return [torch.empty(n, dtype=torch.uint8, device=DEVICE) for n in [rest] + [1 << 30] * whole]


def _prepare_gather():
    group = dist.new_group()
    own = torch.full((LENGTH,), float(RANK), device=DEVICE)
    whole = own.new_empty(SIZE * LENGTH)

    def gather():
        dist.all_gather_into_tensor(whole, own, group)
        return whole[::LENGTH].tolist()

    return gather


def _prepare_ddp():
    layer = torch.nn.Linear(LENGTH, 1, bias=False, device=DEVICE)
    model = DistributedDataParallel(layer)
    batch = torch.full((LENGTH,), float(RANK), device=DEVICE)

    def step():
        model(batch).backward()
        return layer.weight.grad.cpu().unique().tolist()

    return step


def _prepare_broadcast():
    """Under torchrun, the group's gather would have connected its NCCL."""
    group = dist.new_group()
    own = torch.full((LENGTH,), float(RANK), device=DEVICE)
    dist.all_gather_into_tensor(own.new_empty(SIZE * LENGTH), own, group)

    def broadcast():
        dist.broadcast(own, SIZE - 1, group)
        return own.cpu().unique().tolist()

    return broadcast


def _run_with_a_full_cache(call):
    _fill_gpu()
    try:
        return call()
    finally:
        torch.cuda.empty_cache()  # the call has left it full if NCCL was already connected


def _run_without_memory(call, ranks):
    torch.cuda.synchronize()
    dist.barrier()
    tensors = _fill_gpu() if RANK in ranks else []
    try:
        call()
        dist.all_reduce(torch.ones(1))  # the other machine may have completed that call
    finally:
        tensors.clear()
        torch.cuda.empty_cache()  # the next case's new_group connects at once


def gather():
    return _run_with_a_full_cache(_prepare_gather())


def ddp():
    return _run_with_a_full_cache(_prepare_ddp())


def broadcast():
    return _run_with_a_full_cache(_prepare_broadcast())


def failed_gather():
    return _run_without_memory(_prepare_gather(), [1])


def failed_ddp():
    return _run_without_memory(_prepare_ddp(), [1])


def failed_broadcast():
    return _run_without_memory(_prepare_broadcast(), range(SIZE))
