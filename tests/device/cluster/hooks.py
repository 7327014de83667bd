"""Hooks that use one block's gradient of HSDP while the backward pass is in an earlier block."""

import copy
import time

import torch
import torch.distributed as dist

from tests.device.cluster.blocks import Blocks, compare_step, shard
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


def hooks(place):
    """Each hook is added after a pass whose waits were deferred. The second machine is late."""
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
            lambda *_: time.sleep(0.1 * place.machine)
        )
        compare_step(reference, model, step)
        torch.cuda.synchronize()
        if (found := seen.pop()) is not None:
            size = torch.cuda.device_count()
            wanted = reference.blocks[3].weight.grad.chunk(size)[dist.get_rank() % size]
            torch.testing.assert_close(found.cpu(), wanted, msg=register.__name__)
        for handle in *handles, late:
            handle.remove()
    return {}
