"""HSDP whose reduction changes after passes that have deferred their waits."""

import copy

import torch
import torch.distributed as dist

from tests.device.cluster.blocks import Blocks, compute_loss, draw, shard


def set_reduce_dtype(module, dtype):
    """torch has no public setter."""
    for group in module._get_fsdp_state()._fsdp_param_groups:
        group._reduce_dtype = dtype


def hsdp_whose_reduction_changes():
    """Return the first block's gradient in each pass."""
    reference, size, gpus = Blocks(), dist.get_world_size(), torch.cuda.device_count()
    model, gradients = shard(copy.deepcopy(reference).cuda()), []
    usual = None, False, None
    changes = [(gpus, False, None), (8, True, None), (None, False, torch.bfloat16)]
    changes += [(None, False, torch.float16)]
    passes = [usual, *(each for change in changes for each in (usual, change)), usual]
    for step, (factor, forces_sum, dtype) in enumerate(passes):
        for block in model.blocks:
            block.set_gradient_divide_factor(factor)
            block.set_force_sum_reduction_for_comms(forces_sum)
            set_reduce_dtype(block, dtype)
        reference.zero_grad(), model.zero_grad()
        for rank in range(size):
            (compute_loss(reference(draw(step, rank))) / (factor or size)).backward()
        compute_loss(model(draw(step, dist.get_rank()).cuda())).backward()
        limits = {"rtol": 0.02, "atol": 5e-4} if dtype else {}
        for found, wanted in zip(model.parameters(), reference.parameters(), strict=True):
            torch.testing.assert_close(found.grad.full_tensor().cpu(), wanted.grad, **limits)
        gradients.append(model.blocks[0].weight.grad.full_tensor().cpu())
    return gradients
