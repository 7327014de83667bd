"""One of two ranks on the backend "gradsum" with CUDA tensors. Started by test_cuda.py."""

import json

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional

import gradsum.torch  # noqa: F401
from tests.gpu.cuda_rank import CYCLES, DEVICE


def check_sums(rank):
    torch.cuda._sleep(CYCLES)
    tensors = [torch.full((n,), rank + 1.0, device=DEVICE) for n in (3, 1 << 22)]
    dist.all_reduce_coalesced(tensors, async_op=True).wait()
    assert all(each.eq(3).all() for each in tensors)
    norm = torch.nn.SyncBatchNorm(3, momentum=1.0).to(DEVICE)
    norm(torch.full((4, 3), float(rank), device=DEVICE, requires_grad=True)).sum().backward()
    assert norm.running_mean.tolist() == [0.5] * 3


def check_nccl(rank):
    mine = torch.full((1 << 22,), float(rank), device=DEVICE)
    theirs = torch.empty_like(mine)
    batch = [dist.P2POp(dist.isend, mine, 1 - rank), dist.P2POp(dist.irecv, theirs, 1 - rank)]
    for work in dist.batch_isend_irecv(batch):
        work.wait()
    assert theirs.eq(1 - rank).all()
    assert functional.all_gather_tensor(mine[:1], 0, dist.group.WORLD).tolist() == [0.0, 1.0]


if __name__ == "__main__":
    torch.cuda.set_device(DEVICE)
    dist.init_process_group("gradsum")
    check_sums(dist.get_rank())
    if dist.group.WORLD.has_nccl:
        check_nccl(dist.get_rank())
    if dist.get_rank() == 0:
        print(json.dumps({"nccl": dist.group.WORLD.has_nccl}), flush=True)
    dist.destroy_process_group()
