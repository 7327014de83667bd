"""Scripts that rely on NCCL's order. Without it, a slow link gives them wrong values."""

import time
from functools import partial

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.cuda import synchronize
from torch.distributed.algorithms.ddp_comm_hooks.ddp_zero_hook import (
    hook_with_zero_step_interleaved,
)
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.distributed_c10d import _coalescing_manager
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from tests.cuda.cases.common import DEVICE, RANK, SIZE, compute_loss, make_batch, make_model

LENGTH = 1 << 18


def _large():
    return (torch.arange(LENGTH, device=DEVICE) * 0.37).sin() + RANK + 1


def _small():
    return torch.ones(1, device=DEVICE)


def _start_sum(group=None):
    """Return a tensor whose sum has been started, and whose Work has been dropped."""
    tensor = _large()
    dist.all_reduce(tensor, group=group, async_op=True)
    return tensor


def _start_broadcast():
    tensor = _large()
    dist.broadcast(tensor, SIZE - 1, async_op=True)
    return tensor


def _read(tensor):
    value = tensor.mean().item()
    dist.barrier(device_ids=[DEVICE.index])  # so that a wrong order does not affect the next case
    return value


def synchronize_imported_by_name():
    tensor = _start_sum()
    synchronize()
    return _read(tensor)


def synchronize_the_accelerator():
    tensor = _start_sum()
    torch.accelerator.synchronize(DEVICE)
    return _read(tensor)


def only_the_last_sum_is_awaited():
    tensor = _start_sum()
    dist.all_reduce(_small(), async_op=True).wait()
    return _read(tensor)


def only_the_last_call_is_polled():
    tensor = _start_sum()
    work = dist.broadcast(_small(), 0, async_op=True)
    while not work.is_completed():
        time.sleep(0.001)
    return _read(tensor)


def a_blocking_sum_follows():
    tensor = _start_sum()
    dist.all_reduce(_small())
    return _read(tensor)


def a_blocking_maximum_follows():
    tensor = _start_sum()
    dist.all_reduce(_small(), dist.ReduceOp.MAX)
    return _read(tensor)


def a_broadcast_follows_on_another_stream():
    tensor = _start_sum()
    work = dist.broadcast(_small(), 0, async_op=True)
    with torch.cuda.stream(torch.cuda.Stream()):
        work.wait(120.0)  # torch accepts seconds
        return _read(tensor)


def a_scatter_follows():
    tensor = _start_sum()
    dist.reduce_scatter_tensor(_small(), torch.ones(SIZE, device=DEVICE), async_op=True).wait()
    return _read(tensor)


def a_functional_collective_follows():
    tensor = _start_sum()
    functional.all_reduce(_small(), "max", dist.group.WORLD).wait()
    return _read(tensor)


def batches_follow():
    values = []
    for device in None, DEVICE:
        for is_async in False, True:
            tensor = _start_sum()
            with _coalescing_manager(device=device, async_ops=is_async) as batch:
                dist.all_reduce(_small())
                dist.all_reduce(_small())
            batch.wait()
            values.append(_read(tensor))
    return values


def a_sum_follows_a_batch():
    values = []
    for device in None, DEVICE:
        tensor = _large()
        with _coalescing_manager(device=device, async_ops=True):
            dist.all_reduce(_small())
            dist.all_reduce(tensor)
        dist.all_reduce(tensor[-8:])
        values += [tensor[-1].item(), _read(tensor)]
    return values


def a_sum_follows_a_broadcast():
    tensor = _start_broadcast()
    dist.all_reduce(_small())
    return _read(tensor)


def a_barrier_follows_a_broadcast():
    tensor = _start_broadcast()
    dist.barrier()
    return _read(tensor)


def a_backward_pass_follows():
    model = DistributedDataParallel(make_model(width=8), device_ids=[DEVICE])
    loss = compute_loss(model(make_batch(width=8)))
    tensor = _start_sum()
    loss.backward()
    return _read(tensor)


def a_callback_reads_earlier_results():
    values = []
    for start in _start_sum, _start_broadcast:
        tensor = start()
        future = dist.all_reduce(_small(), async_op=True).get_future()
        values.append(_read(future.then(lambda _, tensor=tensor: tensor * 2).wait()))
    return values


def the_callback_of_a_broadcast_sums():
    def add(_):
        doubled = tensor * 2
        dist.all_reduce(doubled)
        return doubled

    tensor = _start_sum()
    return _read(dist.broadcast(_small(), 0, async_op=True).get_future().then(add).wait())


def _race_with_a_callback(attach, start):
    """Return the values of two equal calls, of which a callback starts the first."""
    first, second = _large(), _large() * 100
    works = []
    future = dist.all_reduce(_large(), async_op=True).get_future()
    attach(future, lambda _: works.append(start(first)))
    assert works, "the callback has not run at once"
    works.append(start(second))
    for work in works:
        work.wait()
    return [_read(first), _read(second)]


def callbacks_keep_the_places_of_their_calls():
    group = dist.new_group()

    def gather(tensor):
        return dist.all_gather_into_tensor(tensor, tensor[: LENGTH // SIZE].clone(), async_op=True)

    def then(future, callback):
        future.then(callback)

    def chain(future, callback):
        future.then(lambda done: done.value()).then(callback)

    def collect(future, callback):
        torch.futures.collect_all([future]).then(callback).wait()

    def add(future, callback):
        future.add_done_callback(callback)

    return [
        _race_with_a_callback(then, partial(dist.broadcast, src=0, async_op=True)),
        _race_with_a_callback(chain, partial(dist.all_reduce, async_op=True)),
        _race_with_a_callback(add, partial(dist.all_reduce, op=dist.ReduceOp.MAX, async_op=True)),
        _race_with_a_callback(collect, partial(dist.all_reduce, group=group, async_op=True)),
        _race_with_a_callback(then, gather),
    ]


class _ZeroWithoutRace(ZeroRedundancyOptimizer):
    """Torch's hook moves the weights after its sum has started, so its first step can overtake."""

    def _init_zero_for_overlap(self):
        super()._init_zero_for_overlap()
        torch.cuda.current_stream().synchronize()


def _train_with_hook(make_hook):
    model = DistributedDataParallel(make_model(width=8), device_ids=[DEVICE], bucket_cap_mb=1e-4)
    optimizer = _ZeroWithoutRace(model.parameters(), torch.optim.SGD, lr=0.5, overlap_with_ddp=True)
    model.register_comm_hook(None, make_hook(model, optimizer))
    for _ in range(5):
        model.zero_grad()
        compute_loss(model(make_batch(width=8))).backward()
    return [[it.sum().item(), it.grad.sum().item()] for it in model.parameters()]


def a_callback_behind_a_hook_of_torch_sums():
    def normalize(done):
        total = done.value().abs().sum() + RANK
        dist.all_reduce(total)
        return done.value() / total

    def hook(state, bucket):
        return allreduce_hook(state, bucket).then(normalize)

    return _train_with_hook(lambda *_: hook)


def a_hook_collects_futures_and_sums():
    def hook(state, bucket):
        def normalize(_):
            work.wait()  # the future of collect_all() orders no streams
            total = bucket.buffer().abs().sum() + RANK
            dist.all_reduce(total)
            return bucket.buffer() / total

        work = dist.group.WORLD.allreduce([bucket.buffer()])
        normalized = torch.futures.collect_all([work.get_future()]).then(normalize)
        result = torch.futures.Future(devices=[DEVICE])
        result.set_result(normalized.wait())
        return result

    return _train_with_hook(lambda *_: hook)


def a_hook_of_zero_broadcasts_in_callbacks():
    return _train_with_hook(partial(hook_with_zero_step_interleaved, allreduce_hook))


def the_result_of_a_later_sum_is_awaited():
    tensor = _start_sum()
    dist.all_reduce(_small(), async_op=True).get_future_result().wait()
    return _read(tensor)


def a_gather_reads_the_sum():
    whole = torch.empty(SIZE * LENGTH, device=DEVICE)
    dist.all_gather_into_tensor(whole, _start_sum(), async_op=True).wait()
    return _read(whole)


def a_sum_reads_a_part_of_the_sum():
    tensor = _start_sum()
    dist.all_reduce(tensor[LENGTH // 2 :])
    return _read(tensor)


def a_sum_reads_the_broadcast():
    tensor = _start_broadcast()
    dist.all_reduce(tensor, async_op=True).wait()
    return _read(tensor)


def in_a_subgroup():
    group = dist.new_group()
    dist.all_reduce(_small(), group=group)
    first = _start_sum(group)
    dist.all_reduce(_small(), group=group)
    value = _read(first)
    last = _start_sum(group)
    dist.destroy_process_group(group)
    return [value, _read(last)]
