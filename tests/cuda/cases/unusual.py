"""Less common uses of DDP and HSDP on machines of GPUs, compared with one process on the CPU."""

import copy
from contextlib import suppress
from functools import partial
from itertools import product
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import gradsum
from gradsum.system.garbage import collect_garbage
from gradsum.worker.calls.backward_calls import backward_calls
from gradsum.worker.data_parallel.backend import same_hooks
from tests.cuda.cases.observations import count_launches, count_scatters, list_launches
from tests.gpu.blocks import WIDTH, Blocks, compare_step, draw, shard

DDP = partial(DistributedDataParallel, bucket_cap_mb=0.004)


def check(reference, wrap, sums_on_gpus=True):
    wrapped = wrap(copy.deepcopy(reference).cuda())
    for step in range(3):
        first = count_launches()
        compare_step(reference, wrapped, step)
        assert (count_scatters(first) > 0) == sums_on_gpus, step


def attached(model, **options):
    wrapped = DDP(model, **options)
    gradsum.torch.attach(wrapped)
    return wrapped


def static_graph(wrap):
    check(Blocks(), partial(wrap, static_graph=True, gradient_as_bucket_view=True))


def nested_passes(wrap):
    def call(blocks, x):
        x = blocks[0](x)
        for block in blocks[1:]:
            x = checkpoint(block, x, use_reentrant=True)
        return x

    check(Blocks(call), wrap)


def two_models(wrap):
    check(nn.Sequential(Blocks(), Blocks()), lambda both: nn.Sequential(*map(wrap, both)))


def skipped_buckets(wrap):
    options = {"find_unused_parameters": True, "skip_all_reduce_unused_params": True}
    check(Blocks(lambda blocks, x: blocks[2:](x)), partial(wrap, **options))


def fewer_elements_than_gpus(wrap):
    wrapped = wrap(nn.PReLU().cuda())
    compare_step(nn.PReLU(), wrapped, 0)
    assert [launch.operation for launch in list_launches(count_launches() - 2)] == [
        "all_reduce",
        "broadcast",
    ]


def complex_parameters(wrap):
    check(Blocks(dtype=torch.complex64), wrap)


def the_mean_of_the_largest_halves(wrap):
    model = wrap(nn.Linear(WIDTH, 1, bias=False, dtype=torch.float16).cuda())
    model(torch.full((1, WIDTH), 49152.0, dtype=torch.float16).cuda()).sum().backward()
    torch.testing.assert_close(
        model.module.weight.grad.cpu(), torch.full((1, WIDTH), 49152.0).half()
    )


def the_join_of_torch(wrap):
    reference = Blocks()
    wrapped = wrap(copy.deepcopy(reference).cuda())
    compare_step(reference, wrapped, 0)
    with wrapped.join():
        for step in range(1, 2 + dist.get_rank()):
            compare_step(reference, wrapped, step, range(step - 1, dist.get_world_size()))


@mock.patch.object(same_hooks, "_PATIENCE", 0.5)  # some ranks cannot answer in a first pass
def a_head_that_some_ranks_use_beside_a_collective(wrap):
    """Ranks without the head start its bucket before the backward pass's other collective.

    The collective begins in the first step or the second. An earlier model, which only rank 0 has
    evaluated, never has another pass.
    """
    ranks = range(dist.get_world_size())
    places = {draw(step, rank)[0, 0].item(): (step, rank) for step in range(3) for rank in ranks}

    class Synchronize(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return x.clone()

        @staticmethod
        def backward(ctx, grad):
            if grad.is_cuda:
                collective(torch.ones(1, device=grad.device))
            return grad

    def call(blocks, x):
        step, rank = places[x[0, 0].item()]
        hidden = blocks[0](x) + (blocks[3](x) if rank % 2 else 0)
        if x.is_cuda and step == 0:  # a model's first pass shows its collectives before NCCL runs
            before = count_launches()
            hidden.register_hook(lambda grad: early.append(count_scatters(before)))
        return blocks[1](Synchronize.apply(hidden) if step >= first else hidden) + blocks[2](x)

    wrap, reference = partial(wrap, find_unused_parameters=True), Blocks()
    earlier = wrap(copy.deepcopy(reference).cuda())
    for step in range(2):
        compare_step(reference, earlier, step)
    if dist.get_rank() == 0:
        earlier(draw(0, 0).cuda())
    other = partial(dist.all_reduce, op=dist.ReduceOp.MAX, group=dist.new_group(backend="nccl"))
    collectives = partial(gradsum.push_pull, name="beside"), other
    for collective, first in product(collectives, (0, 1)):  # noqa: B007
        backward_calls.were_made, early = False, []
        check(Blocks(call), wrap)
        assert early == [0]
        assert not any(series._attendance._objection for series in backward_calls.expected)

    backward_calls.were_made = False
    pairs = [(each, wrap(copy.deepcopy(each).cuda())) for each in (Blocks(), Blocks(call))]
    for step in range(2):  # both forward passes precede the backward passes
        x = draw(step, dist.get_rank()).cuda()
        outputs = [wrapped(x) for _, wrapped in pairs]
        for pair, output in zip(pairs, outputs, strict=True):
            compare_step(*pair, step, output=output)


def a_communication_hook():
    def wrap(model):
        wrapped = DDP(model)
        wrapped.register_comm_hook(None, allreduce_hook)
        return wrapped

    check(Blocks(), wrap, sums_on_gpus=False)


def a_parameter_that_torch_fails_to_ignore():
    model = Blocks()
    model.scale = nn.Parameter(torch.ones(WIDTH))
    model.register_forward_pre_hook(lambda module, inputs: inputs[0] * module.scale)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["scale"])
    check(model, DDP)


def a_barrier_after_a_failed_pass():
    def fail(grad):
        raise MemoryError("planted")

    reference = Blocks()
    wrapped = DDP(copy.deepcopy(reference).cuda())
    for step in range(2):
        compare_step(reference, wrapped, step)
    wrapped.module.blocks[0].weight.register_hook(fail)
    with suppress(MemoryError):
        compare_step(reference, wrapped, 2)
        raise AssertionError("the pass has not failed")
    dist.barrier()


def models_that_come_and_go():
    used = set()
    for _ in range(3):
        collect_garbage()
        check(Blocks(), attached)
        used.add(list_launches(count_launches() - 1)[0].group)
    assert len(used) == 1, used


def a_few_trained_parameters():
    """Adapters beside frozen weights, as with LoRA, under each front end."""
    reference = Blocks()
    reference.requires_grad_(False)
    for block in reference.blocks[1:]:
        block.adapter = nn.Sequential(nn.Linear(WIDTH, 2, False), nn.Linear(2, WIDTH, False))
        block.register_forward_hook(lambda block, inputs, output: output + block.adapter(*inputs))
    for wrap in DDP, attached, shard:
        check(reference, wrap)


def the_join_of_gradsum(wrap):
    """Ranks join in the order 1, 0, 3, 2, so machines lack one rank, or all. Ends the job."""
    reference, size = Blocks(), dist.get_world_size()
    wrapped = wrap(copy.deepcopy(reference).cuda())
    steps = [2 + (rank ^ 1 if size % 2 == 0 else rank) for rank in range(size)]
    for step in range(steps[dist.get_rank()]):
        compare_step(reference, wrapped, step, [r for r in range(size) if step < steps[r]])
    assert gradsum.join(wrapped.module) == steps.index(max(steps))


def with_wrapper(name, wrapper):
    """Run one of the functions above that take a wrapper, with "backend" or "attach"."""
    collect_garbage()
    globals()[name]({"backend": DDP, "attach": attached}[wrapper])
