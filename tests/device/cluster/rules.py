"""Programs that depend on a rule of the real NCCL. Gradients are compared with one process."""

import copy
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

import gradsum
from gradsum.worker.calls.backward_calls import backward_calls
from gradsum.worker.data_parallel.backend import nccl_links
from gradsum.worker.data_parallel.hierarchical import attendance
from tests.device import simulator
from tests.device.cluster import GRADIENT_BYTES, LAYERS, WIDTH
from tests.device.cluster.blocks import Blocks, compare_step, compute_loss, draw
from tests.device.cluster.models import GPUS, make_large
from tests.device.simulator import costs, nccl
from tests.support.polling import until

LIMIT = 60.0  # seconds


def _count_scatters():
    return sum(launch.operation == "reduce_scatter_base" for launch in nccl.launches)


def _wrap(place, reference, **options):
    if not place.attaches:  # the models of a process group share what it has learned
        options["process_group"] = dist.new_group()
    return place.wrap(copy.deepcopy(reference).cuda(), bucket_cap_mb=0.004, **options)


def _call_in_backward(layer, call):
    def reach(gradient):
        call()

    def watch(module, inputs, output):
        output.register_hook(reach)

    layer.register_forward_hook(watch)


def _list_early_steps(reference, model, between=lambda: None):
    """Return for four steps whether a sum has begun when the pass reaches the first block."""
    early, before = [], 0
    _call_in_backward(model.module.blocks[0], lambda: early.append(_count_scatters() > before))
    for step in range(4):
        before = _count_scatters()
        compare_step(reference, model, step)
        between()
    return early


def idle_groups(place):
    """Train beside groups that are never used, or only between the steps."""
    backward_calls.were_made = False
    dist.new_group([0])
    dist.new_group([0, 1])
    group, _ = dist.new_subgroups(GPUS)
    reference = Blocks(lambda blocks, x: blocks[:3](x))
    model, metric = _wrap(place, reference, find_unused_parameters=True), torch.ones(1).cuda()
    return {
        "early": _list_early_steps(reference, model, lambda: dist.all_reduce(metric, group=group))
    }


def used_group(place, first, kind="all_reduce"):
    """From step ``first``, ranks 0 and 1 block in a collective, rank 0 after its first bucket."""
    backward_calls.were_made = False
    group, ranks = dist.new_group([0, 1]), range(dist.get_world_size())
    places = {draw(step, rank)[0, 0].item(): (step, rank) for step in range(4) for rank in ranks}

    def synchronize(gradient):
        total = torch.ones(1).cuda()
        if kind == "all_reduce":
            dist.all_reduce(total, group=group)
        elif place.rank == 0:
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
        attendance.PATIENCE = 0.5 if len(steps) == int(first) and place.rank < 2 else LIMIT

    reference, steps = Blocks(call), []
    model = _wrap(place, reference, find_unused_parameters=True)
    with mock.patch.object(attendance, "PATIENCE", LIMIT, create=True):
        return {"early": _list_early_steps(reference, model, lose_patience)}


def late_group(place):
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
    model = _wrap(place, reference, find_unused_parameters=True)
    with mock.patch.object(attendance, "PATIENCE", LIMIT):
        return {"early": _list_early_steps(reference, model, lambda: None)}


def other_thread(place):
    """Rank 0's barrier comes from a thread within a pass, and the others' before the pass."""
    reference, barriers = Blocks(), []
    model = _wrap(place, reference)
    for step in range(2):
        compare_step(reference, model, step)
    group, first = model.process_group, len(nccl.launches)
    with ThreadPoolExecutor(1, "saver") as saver:

        def start_barrier():
            barriers.append(saver.submit(dist.barrier, group, async_op=True).result(LIMIT))

        if place.rank == 0:
            _call_in_backward(model.module.blocks[0], start_barrier)
        else:
            start_barrier()
        compare_step(reference, model, 2)
    barriers[0].wait()
    return {"threads": sorted({launch.thread for launch in nccl.launches[first:]})}


def two_orders(place):
    """Gloo's calls and NCCL's have separate orders, on which a thread that logs relies."""
    tensors = [torch.tensor([place.rank + 1.0]), torch.tensor([100.0 * place.rank]).cuda()]
    ordered = tensors[::-1] if place.rank else tensors
    for work in [dist.all_reduce(tensor, async_op=True) for tensor in ordered]:
        work.wait()
    return {"sums": [tensor.item() for tensor in tensors]}


def first_call_on_a_thread(place):
    """Rank 0 does not connect NCCL there, so the others must not launch a call for that."""
    group, total = dist.new_group(), torch.ones(3).cuda()

    def add():
        torch.cuda.set_device(total.device)
        dist.all_reduce(total, group=group)

    with mock.patch.object(nccl_links, "ARRIVAL_TIMEOUT", 0.5), ThreadPoolExecutor(1) as thread:
        add() if place.rank else thread.submit(add).result(LIMIT)
    dist.broadcast(total.add_(place.rank), 1, group)
    add()
    return {"total": total.tolist()}


def late_gpu(place):
    """Count the buckets that are summed while the GPU has yet to compute the last one."""
    model = nn.Sequential(*make_large().blocks)
    model, result = place.wrap(model.float(), bucket_cap_mb=2), {}
    shard, is_launched, scatters = 2 * GRADIENT_BYTES // LAYERS // GPUS, threading.Event(), []

    def count_uploads():
        return (costs.read().to_device - start) // shard

    def run_kernels(launch):
        scatters.extend([launch] * (launch.operation == "reduce_scatter_base"))
        assert is_launched.wait(LIMIT)
        if len(scatters) == LAYERS and not result:
            with suppress(AssertionError):
                until(lambda: count_uploads() >= LAYERS - 1, LIMIT)
            result["summed"] = count_uploads()

    def end_launches():
        until(lambda: _count_scatters() == before + LAYERS, LIMIT)
        is_launched.set()

    for _ in range(2):
        model(place.draw(0, 1, WIDTH)).sum().backward()
    loss = model(place.draw(0, 1, WIDTH)).sum()
    torch.cuda.synchronize()
    start, before = costs.read().to_device, _count_scatters()
    with mock.patch.object(nccl, "before_call", [run_kernels]), ThreadPoolExecutor(1) as host:
        host.submit(end_launches)
        loss.backward()
        torch.cuda.synchronize()
    return result


def odd_sizes(place):
    reference, before = Blocks(), _count_scatters()
    del reference.blocks[3]  # the sizes of four add up to aligned shards
    nccl.unaligned.clear()
    if place.wrapper == "optimizer":
        model = copy.deepcopy(reference).cuda()
        plain = torch.optim.SGD(model.parameters(), 1.0)
        optimizer = gradsum.DistributedOptimizer(plain, model.named_parameters())
    else:
        model = place.wrap(copy.deepcopy(reference).cuda(), bucket_cap_mb=0.004)
    compute_loss(model(draw(0, place.rank).cuda())).backward()
    if place.wrapper == "optimizer":
        optimizer.step()
    for rank in range(2 * GPUS):
        (compute_loss(reference(draw(0, rank))) / (2 * GPUS)).backward()
    for found, wanted in zip(model.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(found.grad.cpu(), wanted.grad)
    return {"scatters": _count_scatters() - before, "unaligned": list(nccl.unaligned)}


def blocking_wait(place):
    reference = Blocks()
    model = _wrap(place, reference)
    compare_step(reference, model, 0)
    simulator.syncs.clear()
    with mock.patch.dict(os.environ, TORCH_NCCL_BLOCKING_WAIT="1"):
        compare_step(reference, model, 1)
    return {"waits": [site for site in simulator.syncs if site.endswith("Event.synchronize")]}


def connections(place, *_):
    """Return which new groups have a connected NCCL."""
    groups = {name: dist.new_group() for name in ("unused", "barrier", "all_reduce")}
    groups["barrier of Gloo"] = dist.new_group(backend="cpu:gloo,cuda:nccl")
    groups["machine"], _ = dist.new_subgroups(GPUS)
    dist.barrier(groups["barrier"])
    dist.barrier(groups["barrier of Gloo"])
    dist.all_reduce(total := torch.ones(1).cuda(), group=groups["all_reduce"])
    assert total.item() == dist.get_world_size()
    backends = {name: group._get_backend(total.device) for name, group in groups.items()}
    return {"connected": [name for name, backend in backends.items() if backend.is_connected]}


def lone_exit(place):
    """Rank 1 exits between two steps, as for a loss of NaN. Ends the job."""
    reference = Blocks()
    model = _wrap(place, reference)
    for step in range(2):
        compare_step(reference, model, step)
    shard = torch.ones(1 << 18).cuda()  # --collectives has a communicator of its own
    dist.all_gather_into_tensor(shard.repeat(dist.get_world_size()), shard)
    torch.cuda.synchronize()
    place.meet("trained")
    if place.rank == 1:
        # Rank 0 may finish its shutdown first, and torchrun's SIGTERM would then hide the code.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        sys.exit(3)
    compare_step(reference, model, 2)
