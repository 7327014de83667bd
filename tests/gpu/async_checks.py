"""Checks of asynchronous reduce-scatters on two machines, with real or simulated GPUs."""

import contextlib
import functools
import threading
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional

from gradsum.worker.data_parallel.sharded.scatter_queue import ScatterQueue
from gradsum.worker.tensors.lanes import lanes_of
from tests.gpu.sharded_checks import COUNT, CYCLES, Data, expect_carried
from tests.support.polling import until

PATIENCE = 60.0


@functools.cache
def get_group():
    """Return a group of the checks' own, which replaces NCCL."""
    group = dist.new_group()
    Data().scatter(group=group)  # connects NCCL
    return group


def get_lanes():
    return lanes_of(torch.device("cuda", torch.cuda.current_device()))


def run_pass(call):
    """Call a function within a backward pass."""
    weight = torch.ones(1, device="cuda", requires_grad=True)
    weight.register_hook(lambda _: [call(), None][1])
    (weight * 2).sum().backward()


def start(data):
    return data.scatter(group=get_group(), async_op=True)


@contextlib.contextmanager
def hold_network():
    """Let no sums arrive until the block ends. A call that blocks would fail."""
    released, exchange = threading.Event(), ScatterQueue._exchange

    def delay(*args):
        assert released.wait(PATIENCE), "the call has blocked"
        exchange(*args)

    try:
        with mock.patch.object(ScatterQueue, "_exchange", delay):
            yield
    finally:
        released.set()


def check_in_pass(end):
    """Start a scatter behind the kernel that writes its input, and read it after ``end(work)``."""
    data, copies = Data(1), []
    data.parts.neg_()
    get_group()

    def call():
        torch.cuda._sleep(CYCLES)
        data.parts.neg_()
        with hold_network():
            work = start(data)
            assert not work.is_completed()
        end(work, data)
        copies.append(data.reduced.clone())

    with expect_carried(scatters=1):
        run_pass(call)
    (data.reduced,) = copies
    data.check_scatter()


def check_wait():
    check_in_pass(lambda work, data: work.wait())


def _poll(work, data):
    until(work.is_completed, PATIENCE, "the scatter completes")


def _chain_future(work, data):
    threads = []
    work.get_future().then(lambda _: threads.append(threading.current_thread())).wait()
    assert threads == [threading.current_thread()]


def _start_later(op):
    return dist.all_reduce(torch.ones(1, device="cuda"), op, get_group(), async_op=True)


ENDS = {
    "polled": _poll,
    "future": _chain_future,
    "synchronized": lambda *_: torch.cuda.synchronize(),
    "later_sum": lambda *_: _start_later(dist.ReduceOp.SUM).wait(),
    "later_future": lambda *_: _start_later(dist.ReduceOp.SUM).get_future().wait(),
    "later_poll": lambda *_: _poll(_start_later(dist.ReduceOp.MAX), None),
    "later_broadcast": lambda *_: dist.broadcast(torch.ones(1, device="cuda"), 0, get_group()),
}


def check_end_of_pass():
    """Drop the Works of several calls, of which one is in place, and one has a strided output."""
    buckets = [Data(seed) for seed in range(3)]
    buckets[1].reduced = buckets[1].parts.split(COUNT)[dist.get_rank()]
    buckets[2].reduced = torch.zeros(COUNT, 2, device="cuda")[:, 0]
    get_group()

    def call():
        with hold_network():
            for data in buckets:
                start(data)

    run_pass(call)
    for data in buckets:
        data.check_scatter()


def make_buckets(nbytes):
    """Return the data of eight scatters, which have this many bytes in all."""
    get_group()
    count = nbytes // 16 // dist.get_world_size()
    return [Data(seed, count=count, dtype=torch.bfloat16) for seed in range(8)]


def check_buckets(buckets):
    run_pass(lambda: list(map(start, buckets)))
    for data in buckets:
        data.check_scatter()


def check_shared_memory():
    """Gather the output of an unfinished scatter."""
    data, group = Data(2), get_group()
    data.shard = data.reduced

    def call():
        with hold_network():
            start(data)
        data.gather(group=group, async_op=True)

    run_pass(call)
    size = len(data.rows)
    assert torch.equal(data.gathered.cpu(), size * data.rows.flatten() + sum(range(size)))


def check_coalesced(names_device=False):
    batch, group, copies = (Data(3), Data(4, count=2 * COUNT)), get_group(), []
    device = batch[0].shard.device if names_device else None

    def call():
        with hold_network(), dist._coalescing_manager(group, device, async_ops=True) as works:
            for data in batch:
                data.scatter(group=group)
        works.wait()
        copies.extend(data.reduced.clone() for data in batch)

    run_pass(call)
    for data, data.reduced in zip(batch, copies, strict=True):
        data.check_scatter()


def check_functional():
    data, group = Data(5), get_group()

    def call():
        with hold_network():
            result = functional.reduce_scatter_tensor(data.parts, "sum", 0, group)
        data.reduced = result + 0

    run_pass(call)
    data.check_scatter()


def fail_pass(data):
    """Return the Work of a scatter whose pass has raised."""
    works = []
    get_group()

    def fail():
        with hold_network():
            works.append(start(data))
        raise ZeroDivisionError

    with contextlib.suppress(ZeroDivisionError):
        run_pass(fail)
    return works[0]


def check_retry():
    """The sums of a pass that has raised must not overwrite the gradients of the next one."""
    for between in (lambda: None, torch.cuda.synchronize) * 3:
        data, other = Data(6), Data(7)
        fail_pass(data)
        data.reduced.zero_()
        between()
        run_pass(functools.partial(start, other))
        other.check_scatter()
        data.check_scatter(factor=0)


def check_failed_pass():
    """A script that asks for those sums gets them."""
    for end in lambda work: work.wait(), lambda _: torch.cuda.synchronize():
        end(fail_pass(data := Data(6)))
        data.check_scatter()


def check_timeout():
    """A call keeps its place in the order after a wait has expired."""
    data, copies = Data(10), []
    get_group()

    def call():
        with hold_network(), pytest.raises(RuntimeError, match="given to wait"):
            start(data).wait(timedelta(milliseconds=10))
        torch.cuda.synchronize()
        copies.append(data.reduced.clone())

    run_pass(call)
    (data.reduced,) = copies
    data.check_scatter()


def check_mixed_batch():
    """Wait on another stream for a batch that also has a call of NCCL."""
    data, group, side, copies = Data(11), get_group(), torch.cuda.Stream(), []
    device = data.shard.device

    def call():
        with get_lanes().upload_stream():
            torch.cuda._sleep(CYCLES)
        with dist._coalescing_manager(group, device, async_ops=True) as works:
            dist.broadcast(torch.ones(1, device=device), 0, group, async_op=True)
            data.scatter(group=group)
        with torch.cuda.stream(side):
            works.wait()
            copies.append(data.reduced.cpu())

    run_pass(call)
    (data.reduced,) = copies
    data.check_scatter()


def check_blocking_forms():
    """Without ``async_op``, or outside of a pass, the output is complete on return."""
    inside, outside, group = Data(8), Data(9), get_group()

    def call():
        inside.scatter(group=group)
        inside.reduced = inside.reduced.clone()

    run_pass(call)
    assert start(outside).wait()
    inside.check_scatter(), outside.check_scatter()


CHECKS = {
    "wait": check_wait,
    **{name: functools.partial(check_in_pass, end) for name, end in ENDS.items()},
    "pass": check_end_of_pass,
    "shared": check_shared_memory,
    "coalesced": check_coalesced,
    "batch": functools.partial(check_coalesced, names_device=True),
    "functional": check_functional,
    "mixed_batch": check_mixed_batch,
    "timeout": check_timeout,
    "retry": check_retry,
    "failed": check_failed_pass,
    "blocking": check_blocking_forms,
}
