"""Gradients that are summed in 16 bits: under HSDP's mixed precision, and with torch's hooks."""

import copy
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks as hooks
from torch.utils.checkpoint import checkpoint

from tests.cuda.cases import models, observations
from tests.cuda.cases.common import RANK
from tests.cuda.cases.models import GPUS, get_mesh, make_large, wrap
from tests.cuda.sizes import WIDTH
from tests.gpu.blocks import Blocks, compare_step, compute_loss, draw
from tests.support.backward_hooks import tensor_hook

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}


def _call_nested(blocks, x):
    x = blocks[0](x)
    for block in blocks[1:]:
        x = checkpoint(block, x, use_reentrant=True)
    return x


def _read_gradients(model):
    gradients = [each.grad for each in model.parameters() if each.grad is not None]
    shards = [each.to_local() if hasattr(each, "to_local") else each for each in gradients]
    return torch.cat([each.detach().cpu().flatten() for each in shards])


# -- HSDP ----------------------------------------------------------------------------------------


def _run_sharded_step(model, step, habit, *, is_late):
    """Return the gradients, any that a hook has read, and whether the late machine was released."""
    seen, late, passes = [], {}, 2 if habit in ("no_sync", "no_all_reduce", "adds") else 1

    def read():
        if habit == "reads":
            torch.cuda.synchronize()  # as with NCCL
            with torch.cuda.stream(torch.cuda.Stream()):
                seen.append(model.blocks[3].weight.grad.to_local().cpu().flatten())

    model.zero_grad()
    with tensor_hook(model.blocks[1], read):
        for index in range(passes):
            is_last = index == passes - 1
            model.set_requires_gradient_sync(is_last or habit != "no_sync")
            model.set_requires_all_reduce(is_last or habit == "adds")
            inputs = draw(step + 10 * index, dist.get_rank()).cuda().requires_grad_()
            loss = compute_loss(model(inputs).float())
            if is_last and is_late and habit not in ("first", "reads"):
                late = models.run_late_pass(inputs, loss)
            else:
                loss.backward()
    return torch.cat([_read_gradients(model), *seen]), late.get("is_released", True)


def cast_shards(kind):
    """Compare a model with a twin that blocks for each sum, and with one process."""
    policy = fsdp.MixedPrecisionPolicy(DTYPES[kind], DTYPES[kind])
    reference, result = Blocks(), {"differences": {}, "released": {}}
    model, twin = (wrap(Blocks().cuda(), "fsdp", mp_policy=policy) for _ in range(2))
    for parameter in twin.parameters():
        parameter.register_post_accumulate_grad_hook(lambda parameter: None)
    habits = ["first", "no_sync", "no_all_reduce", "reads", "adds", "plain"]
    if models.ATTACHES:
        habits.remove("no_all_reduce")  # only HSDP has it
    for step, habit in enumerate(habits):
        found, result["released"][habit] = _run_sharded_step(model, step, habit, is_late=True)
        wanted, _ = _run_sharded_step(twin, step, habit, is_late=False)
        result["differences"][habit] = int(
            (found.view(torch.int32) != wanted.view(torch.int32)).sum()
        )
    for rank in range(dist.get_world_size()):
        (compute_loss(reference(draw(step, rank))) / dist.get_world_size()).backward()
    shards = [each.grad.chunk(GPUS)[RANK % GPUS] for each in reference.parameters()]
    wanted = torch.cat([each.flatten() for each in shards])
    return result | {"error": float((found - wanted).abs().max() / wanted.abs().max())}


# -- DDP's hooks ---------------------------------------------------------------------------------


def waiting_hook(state, bucket):
    future = hooks.bf16_compress_hook(state, bucket)
    future.wait()
    return future


def _register_hook(model, kind, form):
    hook, wrapper = (getattr(hooks, f"{kind}_compress_{each}") for each in ("hook", "wrapper"))
    forms = {"wrapper": wrapper(hooks.allreduce_hook), "both": wrapper(hook), "own": waiting_hook}
    forms["mixed"] = hook if dist.get_rank() else lambda state, bucket: hook(state, bucket)
    model.register_comm_hook(dist.new_group() if form == "group" else None, forms.get(form, hook))


OPTIONS = {
    "unused": {"find_unused_parameters": True},
    "views": {"gradient_as_bucket_view": True},
    "static": {"static_graph": True},
}


def hooked_buckets(kind, form):
    """Compare with one process that adds in float32, and rounds once for each level."""
    dtype, size = DTYPES[kind], dist.get_world_size()
    plain = (Blocks(_call_nested) if form == "nested" else Blocks()).cuda()
    model = wrap(copy.deepcopy(plain), "ddp", bucket_cap_mb=0.004, **OPTIONS.get(form, {}))
    _register_hook(model, kind, form)
    launched, errors = [], []
    tensor_hook(model.module.blocks[0], lambda: launched.append(observations.count_launches()))

    def run_step(wrapped, step, rank):
        if form == "unused":
            module = getattr(wrapped, "module", wrapped)
            module.call = lambda blocks, x: blocks[: 4 - (rank + step) % 2](x)
        for parameter in plain.parameters():
            parameter.grad = torch.zeros_like(parameter)
        model.zero_grad()
        if form in ("no_sync", "views"):
            with getattr(wrapped, "no_sync", nullcontext)():
                compute_loss(wrapped(draw(step + 10, rank).cuda())).backward()
        compute_loss(wrapped(draw(step, rank).cuda())).backward()
        return _read_gradients(wrapped)

    with model.join(enable=form == "join"):
        for step in range(3):
            parts = torch.stack([run_step(plain, step, rank) for rank in range(size)])
            machines = (parts.to(dtype) / size).float().view(2, GPUS, -1).sum(1).to(dtype)
            wanted, first = machines.float().sum(0).to(dtype).float(), observations.count_launches()
            found = run_step(model, step, RANK)
            errors.append(float((found - wanted).abs().max() / wanted.abs().max()))
    launches = observations.list_launches(first)
    reduced = sum(each.nbytes for each in launches if each.operation == "all_reduce")
    reduced += sum(each.nbytes * GPUS for each in launches if each.operation == "reduce_scatter")
    early = [each for each in launches[: launched[-1] - first] if "reduce" in each.operation]
    return {
        "errors": errors,
        "early": len(early),
        "element_bytes": reduced / len(found),
    }


def hooked_large(form):
    """Measure the large model in float32, whose buckets have GRADIENT_BYTES after the hook."""
    model = wrap(make_large().float(), "ddp", bucket_cap_mb=4)
    _register_hook(model, "bf16", form)

    def take_step():
        model(models.draw(0, 1, WIDTH)).sum().backward()

    take_step()
    return observations.measure_costs(take_step)


# -- the remaining limits ------------------------------------------------------------------------


def slow_models():
    """Train models that take the relay or block, each for another reason."""
    shape, names = (dist.get_world_size(), 1), ("copies", "shards")
    mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=names)
    replicated = fsdp.fully_shard(Blocks().cuda(), mesh=mesh)
    nested = wrap(Blocks(_call_nested).cuda(), "fsdp")
    offloaded = wrap(Blocks().cuda(), "fsdp", offload_policy=fsdp.CPUOffloadPolicy())
    hybrid = fsdp.ShardingStrategy.HYBRID_SHARD
    flat = fsdp.FullyShardedDataParallel(Blocks().cuda(), None, hybrid, device_mesh=get_mesh())
    for step in range(2):
        for model in replicated, nested:
            compare_step(Blocks(), model, step)
        for model in offloaded, flat:
            compute_loss(model(draw(step, RANK).cuda())).backward()
            torch.cuda.synchronize()
    return {}
