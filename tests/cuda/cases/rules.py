"""Programs that depend on a rule of the real NCCL. Gradients are compared with one process."""

import copy
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

import gradsum
from gradsum.worker.calls.backward_calls import backward_calls
from gradsum.worker.data_parallel.backend import same_hooks
from gradsum.worker.data_parallel.hierarchical import attendance
from tests.cuda.cases import models, observations
from tests.cuda.cases.common import RANK
from tests.cuda.cases.models import GPUS, make_large, wrap
from tests.cuda.cases.observations import count_launches, count_scatters, list_launches
from tests.cuda.sizes import GRADIENT_BYTES, LAYERS, WIDTH
from tests.gpu.blocks import Blocks, compare_step, compute_loss, draw
from tests.support.polling import until

LIMIT = 60.0  # seconds


def _wrap(reference, **options):
    if not models.ATTACHES:  # the models of a process group share what it has learned
        options["process_group"] = dist.new_group()
    return wrap(copy.deepcopy(reference).cuda(), "ddp", bucket_cap_mb=0.004, **options)


def _call_in_backward(layer, call):
    def reach(gradient):
        call()

    def watch(module, inputs, output):
        output.register_hook(reach)

    layer.register_forward_hook(watch)


def _list_early_steps(reference, model, between=lambda: None):
    """Return for four steps whether a sum has begun when the pass reaches the first block."""
    early, first = [], 0
    _call_in_backward(model.module.blocks[0], lambda: early.append(count_scatters(first) > 0))
    for step in range(4):
        first = count_launches()
        compare_step(reference, model, step)
        between()
    return early


def idle_groups():
    """Train beside groups that are never used, or only between the steps."""
    backward_calls.were_made = False
    dist.new_group([0])
    dist.new_group([0, 1])
    group, _ = dist.new_subgroups(GPUS)
    reference = Blocks(lambda blocks, x: blocks[:3](x))
    model, metric = _wrap(reference, find_unused_parameters=True), torch.ones(1).cuda()
    return _list_early_steps(reference, model, lambda: dist.all_reduce(metric, group=group))


def used_group(first, kind="all_reduce"):
    """From step ``first``, ranks 0 and 1 block in a collective, rank 0 after its first bucket."""
    backward_calls.were_made = False
    group, ranks = dist.new_group([0, 1]), range(dist.get_world_size())
    places = {draw(step, rank)[0, 0].item(): (step, rank) for step in range(4) for rank in ranks}

    def synchronize(gradient):
        total = torch.ones(1).cuda()
        if kind == "all_reduce":
            dist.all_reduce(total, group=group)
        elif RANK == 0:
            dist.send(total.add_(1), 1, group)
        else:
            dist.recv(total, 0, group)
        assert total.item() == 2

    def call(blocks, x):
        step, rank = places[x[0, 0].item()]
        hidden = blocks[0](x) + (blocks[3](x) if rank % 2 else 0)
        if x.is_cuda and step >= int(first) and rank < 2:
            hidden.register_hook(synchronize)
        return blocks[1](hidden) + blocks[2](x)

    def lose_patience():
        steps.append(None)
        attendance.PATIENCE = 0.5 if len(steps) == int(first) and RANK < 2 else LIMIT

    reference, steps = Blocks(call), []
    model = _wrap(reference, find_unused_parameters=True)
    with (
        mock.patch.object(attendance, "PATIENCE", LIMIT),
        mock.patch.object(same_hooks, "_PATIENCE", 0.5),  # rank 1 cannot answer in the first pass
    ):
        return _list_early_steps(reference, model, lose_patience)


def late_group():
    """Step 2 has a first collective, after the first bucket but on unequal sides of the next."""
    backward_calls.were_made = False
    (group, _), ranks = dist.new_subgroups(GPUS), range(dist.get_world_size())
    places = {draw(step, rank)[0, 0].item(): (step, rank) for step in range(4) for rank in ranks}

    def call(blocks, x):
        step, rank = places[x[0, 0].item()]
        hidden = blocks[: 1 + rank % 2](x) * 1
        if x.is_cuda and step == 2:
            hidden.register_hook(lambda _: dist.all_reduce(torch.ones(1).cuda(), group=group))
        return blocks[2:](hidden)

    reference = Blocks(call)
    model = _wrap(reference, find_unused_parameters=True)
    with mock.patch.object(attendance, "PATIENCE", LIMIT):
        return _list_early_steps(reference, model)


def other_thread():
    """Rank 0's barrier comes from a thread within a pass, and the others' before the pass."""
    reference, barriers = Blocks(), []
    model = _wrap(reference)
    for step in range(2):
        compare_step(reference, model, step)
    group, first = model.process_group, count_launches()
    with ThreadPoolExecutor(1, "saver") as saver:

        def start_barrier():
            barriers.append(saver.submit(dist.barrier, group, async_op=True).result(LIMIT))

        if RANK == 0:
            _call_in_backward(model.module.blocks[0], start_barrier)
        else:
            start_barrier()
        compare_step(reference, model, 2)
    barriers[0].wait()
    return sorted({launch.thread for launch in list_launches(first)})


def two_orders():
    """Gloo's calls and NCCL's have separate orders, on which a thread that logs relies."""
    tensors = [torch.tensor([RANK + 1.0]), torch.tensor([100.0 * RANK]).cuda()]
    ordered = tensors[::-1] if RANK else tensors
    for work in [dist.all_reduce(tensor, async_op=True) for tensor in ordered]:
        work.wait()
    return [tensor.item() for tensor in tensors]


def late_gpu():
    """Count the buckets that are summed while the GPU has yet to compute the last one."""
    model = wrap(nn.Sequential(*make_large().blocks).float(), "ddp", bucket_cap_mb=2)
    shard = 2 * GRADIENT_BYTES // LAYERS // GPUS
    scatters, summed = [], []

    def count_uploads():
        return (observations.count_copied_bytes()[0] - uploaded) // shard

    def delay_kernels(operation, _):
        if operation != "reduce_scatter":
            return
        scatters.append(operation)
        with suppress(AssertionError):
            until(lambda: count_scatters(first) == LAYERS, LIMIT)
            if len(scatters) == LAYERS:
                until(lambda: count_uploads() >= LAYERS - 1, LIMIT)
        summed.append(count_uploads())

    for _ in range(2):
        model(models.draw(0, 1, WIDTH)).sum().backward()
    loss = model(models.draw(0, 1, WIDTH)).sum()
    torch.cuda.synchronize()
    uploaded = observations.count_copied_bytes()[0]
    first = count_launches()
    with observations.observe_calls(delay_kernels):
        loss.backward()
    return summed[-1]


def odd_sizes(wrapper):
    """Return for each reduce-scatter and all-gather whether NCCL can use its fast kernels."""
    reference, first = Blocks(), count_launches()
    del reference.blocks[3]  # the sizes of four add up to aligned shards
    model = copy.deepcopy(reference).cuda()
    if wrapper == "optimizer":
        plain = torch.optim.SGD(model.parameters(), 1.0)
        optimizer = gradsum.DistributedOptimizer(plain, model.named_parameters())
    else:
        model = wrap(model, "ddp", bucket_cap_mb=0.004)
        first = count_launches()
    compute_loss(model(draw(0, RANK).cuda())).backward()
    if wrapper == "optimizer":
        optimizer.step()
    for rank in range(2 * GPUS):
        (compute_loss(reference(draw(0, rank))) / (2 * GPUS)).backward()
    for found, wanted in zip(model.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(found.grad.cpu(), wanted.grad)
    sharded = list_launches(first, "reduce_scatter") + list_launches(first, "all_gather")
    return [launch.is_aligned for launch in sharded]


def backward_waits():
    """Return how often the host waits for the GPU in a backward pass."""
    reference = Blocks()
    model = _wrap(reference)
    for step in range(2):
        compare_step(reference, model, step)
    loss = compute_loss(model(draw(2, RANK).cuda()))
    before = observations.count_waits()
    loss.backward()
    return observations.count_waits() - before


def lone_exit():
    """Rank 1 exits between two steps, as for a loss of NaN. Ends the job."""
    reference = Blocks()
    model = _wrap(reference)
    for step in range(2):
        compare_step(reference, model, step)
    shard = torch.ones(1 << 18).cuda()  # --collectives has a communicator of its own
    dist.all_gather_into_tensor(shard.repeat(dist.get_world_size()), shard)
    torch.cuda.synchronize()
    models.meet()
    if RANK == 1:
        # Rank 0 may finish its shutdown first, and torchrun's SIGTERM would then hide the code.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        sys.exit(3)
    try:
        compare_step(reference, model, 2)
    except RuntimeError as error:
        sys.exit(str(error))  # as in a script; rank.py would record it and go on
