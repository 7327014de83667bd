"""The calls that take the general path with keys. They check their own values."""

from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp
from torch.distributed import distributed_c10d as c10d

from tests.cuda.cases.calls import CYCLES_PER_SECOND
from tests.cuda.cases.common import DEVICE, RANK, SIZE, count_crossing_bytes
from tests.support import general_calls
from tests.support.general_calls import LENGTHS

FAR = (RANK + SIZE // 2) % SIZE  # on the other machine


def _own(length=4):
    return torch.full((length,), RANK + 1.0, device=DEVICE)


def _require_all(tensor, value):
    assert tensor.eq(value).all(), (tensor, value)


def every_call():
    """Return the checks in which NCCL has sent anything to another machine."""
    dist.barrier(device_ids=[DEVICE.index])
    torch.cuda.synchronize()
    leaks = []
    for check in general_calls.CHECKS:
        before = count_crossing_bytes()
        check(DEVICE)
        torch.cuda.synchronize()
        if count_crossing_bytes() > before:
            leaks.append(check.__name__)
    return leaks


def other_streams_wait():
    """Each input is late, and the stream that waits is not the one that has made the call."""
    side = torch.cuda.Stream()
    for length in LENGTHS:
        for device in None, DEVICE:
            tensor = _own(length)
            torch.cuda._sleep(CYCLES_PER_SECOND // 20)
            tensor *= 2
            with c10d._coalescing_manager(device=device, async_ops=True) as batch:
                dist.all_reduce(tensor, ReduceOp.MAX)
            with torch.cuda.stream(side):
                batch.wait()
                _require_all(tensor, 2 * SIZE)


def a_factor_on_the_gpu():
    factor = torch.full((1,), 0.5, device=DEVICE)
    dist.all_reduce(tensor := _own(), dist._make_nccl_premul_sum(factor), async_op=True).wait()
    _require_all(tensor, SIZE * (SIZE + 1) / 4)


def synchronize_replaces_wait():
    received, largest = _own(300_000), _own()
    if RANK < FAR:
        works = [dist.irecv(received, FAR, tag=1)]  # NCCL ignores tags
    else:
        torch.cuda._sleep(CYCLES_PER_SECOND // 10)
        works = [dist.isend(received, FAR, tag=2)]
    works.append(dist.all_reduce(largest, ReduceOp.MAX, async_op=True))
    torch.cuda.synchronize()
    _require_all(received, max(RANK, FAR) + 1)
    _require_all(largest, SIZE)


def a_batch_follows_an_unawaited_batch():
    """A tensor takes a way through all ranks, none of which waits before it passes it on."""
    dist.barrier(device_ids=[DEVICE.index])
    tensor = _own(300_000)
    if RANK == 0:
        torch.cuda._sleep(CYCLES_PER_SECOND // 10)
    else:
        works = dist.batch_isend_irecv([dist.P2POp(dist.irecv, tensor, RANK - 1)])
    if RANK < SIZE - 1:
        works = dist.batch_isend_irecv([dist.P2POp(dist.isend, tensor, RANK + 1)])
    works[0].wait()
    _require_all(tensor, 1)


def groups_start_in_different_orders():
    groups = [dist.new_group(), dist.new_group()]
    tensors = [_own(), _own() * 2]
    for group in groups:
        dist.broadcast(_own(), 0, group)  # a group's first call blocks
    order = (1, 0) if RANK % 2 else (0, 1)
    works = [dist.all_reduce(tensors[n], ReduceOp.MAX, groups[n], async_op=True) for n in order]
    for work in works:
        work.wait()
    _require_all(tensors[0], SIZE)
    _require_all(tensors[1], 2 * SIZE)


def a_batch_of_two_ranks_follows_a_gather():
    group, own = dist.new_group(timeout=timedelta(seconds=120)), _own(1 << 15)
    dist.all_gather_into_tensor(_own(SIZE << 15), own, group)
    if RANK < 2:
        received = {1 - RANK: _own(1 << 15), RANK: own * 0}
        operations = [dist.P2POp(dist.isend, own, peer, group) for peer in received]
        operations += [dist.P2POp(dist.irecv, it, peer, group) for peer, it in received.items()]
        for work in dist.batch_isend_irecv(operations):
            work.wait()
        for peer, tensor in received.items():
            _require_all(tensor, peer + 1)
    dist.barrier()


def hooks():
    world, seen = dist.group.WORLD, []

    def describe(it):
        seen.append([it.name.name, it.root, len(it.input_tensors), len(it.output_tensors)])

    world.register_pre_hook(7, describe)
    dist.broadcast(_own(), 1)
    dist.reduce(_own(), 1)
    dist.all_reduce(_own(), ReduceOp.MAX)
    dist.gather(_own(), None if RANK else [_own() for _ in range(SIZE)])
    dist.scatter(_own(), None if RANK else [_own() for _ in range(SIZE)])
    dist.all_to_all_single(_own(SIZE), _own(SIZE))
    dist.all_gather([_own() for _ in range(SIZE)], _own())
    dist.all_gather_into_tensor(_own(4 * SIZE), _own())
    dist.reduce_scatter_tensor(_own(), _own(4 * SIZE))
    (dist.send if RANK < FAR else dist.recv)(_own(), FAR)
    world.unregister_pre_hook(7)
    return seen


def captured_calls():
    """Return the errors of calls in a CUDA graph, after which the group still works."""
    errors, tensor = [], _own()
    transfer = dist.send if RANK < FAR else dist.recv
    for call, *args in (dist.all_reduce,), (dist.broadcast, 0), (transfer, FAR):
        call(tensor, *args)
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            tensor += 0
            try:
                call(tensor, *args)
            except RuntimeError as error:
                errors.append(str(error))
    dist.all_reduce(tensor := _own(), ReduceOp.MAX)
    _require_all(tensor, SIZE)
    return errors
