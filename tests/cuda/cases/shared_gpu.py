"""Two ranks share one GPU, so Gloo takes NCCL's place. torchrun would refuse that."""

import torch
import torch.distributed as dist

from tests.cuda.cases.common import RANK


def sum_of_a_scatter():
    dist.init_process_group("nccl")
    whole, shard = torch.full((2,), RANK + 1.0, device="cuda"), torch.zeros(1, device="cuda")
    work = dist.reduce_scatter_tensor(shard, whole, async_op=True)
    dist.all_reduce(shard, async_op=True)
    torch.cuda.synchronize()
    work.wait()
    dist.destroy_process_group()
    return shard.item()
