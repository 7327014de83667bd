"""Checks of HSDP whose hooks or settings change after passes that have deferred their waits."""

import copy
import time

import torch
import torch.distributed as dist

from gradsum.worker.compat.autograd import call_after_backward
from tests.gpu.blocks import Blocks, compare_step, compute_loss, draw, shard
from tests.support.backward_hooks import HOOKS


def _get_weight(model):
    """Return the last block's weight, as a script may use it in a hook with NCCL as well."""
    weight = model.blocks[3].weight
    torch.cuda.synchronize()
    return weight


def _read(weight):
    return weight.grad.to_local().clone()


def _read_on_a_side_stream(weight):
    with torch.cuda.stream(side := torch.cuda.Stream()):
        local = weight.grad.to_local()
        local.record_stream(side)
        return local.clone()


def _double(weight):
    weight.grad.mul_(2)


def _double_the_shard(weight):
    weight.grad.to_local().mul_(2)


def hooks_that_use_gradients():
    """Use the last block's gradient while the pass is in an earlier one. A machine is late."""
    reference = Blocks()
    model = shard(copy.deepcopy(reference).cuda())
    compare_step(reference, model, 0)
    uses, seen = (_read, _double_the_shard, _read_on_a_side_stream, _double), []
    for step, register in enumerate(HOOKS):
        use = uses[step % len(uses)]

        def hook(use=use):
            weight = _get_weight(model)
            seen.append(use(weight))
            weight.grad.to_local().record_stream(torch.cuda.current_stream())

        compare_step(reference, model, step)
        handles = [register(model.blocks[1], hook)]
        if use in (_double, _double_the_shard):
            handles.append(reference.blocks[3].weight.register_hook(lambda grad: 2 * grad))
        late = model.blocks[3].register_full_backward_pre_hook(
            lambda *_: time.sleep(0.1 * (dist.get_rank() // torch.cuda.device_count()))
        )
        compare_step(reference, model, step)
        torch.cuda.synchronize()
        if (found := seen.pop()) is not None:
            size = torch.cuda.device_count()
            wanted = reference.blocks[3].weight.grad.chunk(size)[dist.get_rank() % size]
            torch.testing.assert_close(found.cpu(), wanted, msg=register.__name__)
        for handle in *handles, late:
            handle.remove()


def hsdp_that_changes_its_habits():
    """Each change comes after passes whose waits were deferred."""
    is_repeated = []
    reference = Blocks(lambda blocks, x: blocks(blocks(x)) if is_repeated else blocks(x))
    model = shard(copy.deepcopy(reference).cuda())
    for step in range(8):
        is_repeated[:] = [True] * (step == 2)
        for block in model.blocks:
            block.set_force_sum_reduction_for_comms(step == 4)
        seen = []
        if step == 6:
            model.blocks[1].set_all_reduce_hook(lambda sums, seen=seen: seen.append(sums.clone()))
        compare_step(reference, model, step)
        if step == 6:
            local = model.blocks[1].weight.grad.to_local().flatten()
            assert torch.equal(seen[0][: len(local)], local)


def hsdp_with_a_callback_that_scales_the_gradients():
    def scale():
        for parameter in model.parameters():
            parameter.grad.mul_(2)
            parameter.grad.to_local().record_stream(torch.cuda.current_stream())

    def queue_callback(module, inputs, output):
        output.register_hook(lambda grad: call_after_backward(scale))

    reference = Blocks()
    model = shard(copy.deepcopy(reference).cuda())
    for step in range(2):
        compare_step(reference, model, step)
    model.blocks[3].register_forward_hook(queue_callback)
    for parameter in reference.parameters():
        parameter.register_hook(lambda grad: 2 * grad)
    compare_step(reference, model, 2)


def _set_reduce_dtype(module, dtype):
    """torch has no public setter."""
    for group in module._get_fsdp_state()._fsdp_param_groups:
        group._reduce_dtype = dtype


def hsdp_whose_reduction_changes():
    reference, size, gpus = Blocks(), dist.get_world_size(), torch.cuda.device_count()
    model = shard(copy.deepcopy(reference).cuda())
    usual = None, False, None
    changes = [(gpus, False, None), (8, True, None), (None, False, torch.bfloat16)]
    changes += [(None, False, torch.float16)]
    passes = [usual, *(each for change in changes for each in (usual, change)), usual]
    for step, (factor, forces_sum, dtype) in enumerate(passes):
        for block in model.blocks:
            block.set_gradient_divide_factor(factor)
            block.set_force_sum_reduction_for_comms(forces_sum)
            _set_reduce_dtype(block, dtype)
        reference.zero_grad(), model.zero_grad()
        for rank in range(size):
            (compute_loss(reference(draw(step, rank))) / (factor or size)).backward()
        compute_loss(model(draw(step, dist.get_rank()).cuda())).backward()
        limits = {"rtol": 0.02, "atol": 5e-4} if dtype else {}
        for found, wanted in zip(model.parameters(), reference.parameters(), strict=True):
            torch.testing.assert_close(found.grad.full_tensor().cpu(), wanted.grad, **limits)


CHECKS = {
    "hooks": hooks_that_use_gradients,
    "habits": hsdp_that_changes_its_habits,
    "callback": hsdp_with_a_callback_that_scales_the_gradients,
    "reduction": hsdp_whose_reduction_changes,
}
