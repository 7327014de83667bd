"""A small model whose gradients are compared with those of one process on the CPU."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

WIDTH = 37  # no number of GPUs divides a bucket


class Blocks(nn.Module):
    def __init__(self, call=lambda blocks, x: blocks(x), dtype=torch.float32):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, dtype=dtype) for _ in range(4)))
        self.call = call

    def forward(self, x):
        return self.call(self.blocks, x.to(self.blocks[0].weight.dtype))


def draw(step, rank):
    return torch.randn(3, WIDTH, generator=torch.Generator().manual_seed(100 * step + rank))


def compute_loss(output):
    return output.abs().square().mean()


def compare_step(reference, wrapped, step, ranks=None, output=None):
    """Run one backward pass, and compare its gradients with the mean over ``ranks``.

    ``output`` is that of this step's forward pass, if it has already run.
    """
    reference.zero_grad(), wrapped.zero_grad()
    for rank in range(dist.get_world_size()) if ranks is None else ranks:
        (compute_loss(reference(draw(step, rank))) / dist.get_world_size()).backward()
    if output is None:
        output = wrapped(draw(step, dist.get_rank()).cuda())
    compute_loss(output).backward()
    for found, wanted in zip(wrapped.parameters(), reference.parameters(), strict=True):
        assert (found.grad is None) == (wanted.grad is None)
        if found.grad is not None:
            grad = found.grad.full_tensor() if hasattr(found.grad, "placements") else found.grad
            torch.testing.assert_close(grad.to_dense().cpu(), wanted.grad.to_dense())


def shard(model):
    size = torch.cuda.device_count()
    shape, names = (dist.get_world_size() // size, size), ("copies", "shards")
    mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=names)
    for module in *model.blocks, model:
        fully_shard(module, mesh=mesh)
    return model
