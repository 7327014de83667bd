"""Aborts groups while some of their ranks wait, on CPUs or GPUs. Only ranks import this module."""

import itertools
import os
import threading
import time
from contextlib import suppress
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from gradsum.proto.address import parse_addresses
from gradsum.proto.plans import Replan
from gradsum.proto.transport.client import request
from gradsum.proto.transport.keys import keys_of
from gradsum.worker.session.global_session import default
from tests.support.polling import until

COUNT = 1 << 15  # enough for a gather to be carried
PATIENCE = 60
RANK = int(os.environ["RANK"])
SIZE = int(os.environ["WORLD_SIZE"])
_starts = itertools.count()


def _sum(tensor, model):
    dist.all_reduce(tensor)


def _wait_for_many_sums(tensor, model):
    for work in [dist.all_reduce(part, async_op=True) for part in tensor.chunk(8)]:
        work.wait()


def _wait_for_a_future(tensor, model):
    dist.all_reduce(tensor, async_op=True).get_future().then(lambda done: done.value()).wait()


def _sum_buckets(tensor, model):
    model(tensor[:8]).sum().backward()


def _gather(tensor, model):
    dist.all_gather_into_tensor(tensor.new_empty(SIZE * COUNT), tensor)


def _scatter(tensor, model):
    dist.reduce_scatter_tensor(tensor.new_empty(COUNT // SIZE), tensor)


def _meet(tensor, model):
    dist.barrier()


def _request_slices(nbytes):
    """Ask for another slice size, as the operator of this test's service."""
    settings = default.get().session.settings
    address, *_ = parse_addresses(settings.coordinator)
    request(address, Replan(1, nbytes, 0), PATIENCE, keys_of(settings, "admin"))


def _stop_at_a_fence(tensor, model):
    session = default.get().session
    gate = session.job.step_gate
    before = gate.fence
    _request_slices(1 << 16)
    until(lambda: gate.fence > before, PATIENCE, "a fence is announced")
    for _ in range(1000):
        dist.all_reduce(tensor.new_ones(1), async_op=True)


WAITS = _sum, _wait_for_many_sums, _wait_for_a_future, _sum_buckets, _gather, _scatter, _meet


def _start(store, device):
    """Create a default group, check each kind of call in it, and return a model."""
    backend = "nccl" if device.type == "cuda" else "gloo"
    dist.init_process_group(backend, store=store, rank=RANK, world_size=SIZE)
    mine = torch.full((COUNT,), RANK + 1.0, device=device)
    total, gathered = mine.clone(), mine.new_empty(SIZE, COUNT)
    dist.all_reduce(total)
    dist.all_gather_into_tensor(gathered.view(-1), mine)
    assert total.eq(SIZE * (SIZE + 1) / 2).all()
    assert gathered[:, -1].tolist() == list(range(1, SIZE + 1))
    model = DistributedDataParallel(torch.nn.Linear(8, 64, bias=False, device=device))
    for _ in range(3):
        model.zero_grad()
        model(mine[:8]).sum().backward()
        assert model.module.weight.grad.eq((SIZE + 1) / 2).all()
    return model


def _abort():
    dist.distributed_c10d._abort_process_group()


def _wait_until_aborted(wait, tensor, model):
    watchdog = threading.Timer(1.0, _abort)  # the call raises whether it has begun or not
    watchdog.start()
    began = time.monotonic()
    with pytest.raises((RuntimeError, ValueError)):
        wait(tensor, model)
    assert time.monotonic() - began < 25, f"{wait.__name__} has ended only by a timeout"
    watchdog.join()


def check_abort(wait, device):
    """The last rank makes no call until the others have aborted theirs. Then it makes a sum."""
    store = dist.FileStore(os.path.abspath(f"store {next(_starts)}"), -1)
    model = _start(dist.PrefixStore("old", store), device)
    dist.barrier()
    tensor = torch.full((COUNT,), 500.0, device=device)
    if RANK < SIZE - 1:
        _wait_until_aborted(wait, tensor, model)
        store.set(f"free {RANK}", "")
    else:
        store.wait([f"free {rank}" for rank in range(SIZE - 1)], timedelta(seconds=PATIENCE))
        if wait is _sum:  # if the others' pushes have left in time, the sum goes to all ranks
            with suppress(RuntimeError):
                dist.all_reduce(tensor.clone(), async_op=True).wait(timedelta(seconds=3))
        _abort()
    _start(dist.PrefixStore("new", store), device)
    assert tensor.eq(500).all(), "an aborted call has written its tensor"
    session = default.get().session
    assert len(set(session.gather("steps", session.job.step_gate.step).values())) == 1
    assert not session.io_thread.core.operations.keys()
    dist.barrier()
    dist.destroy_process_group()


def check_new_plan(device):
    """A rank is freed at a fence, and plans still change although rounds have been abandoned."""
    check_abort(_stop_at_a_fence, device)
    _start(dist.FileStore(os.path.abspath("last store"), -1), device)
    session = default.get().session
    if RANK == 0:
        _request_slices(1 << 17)
    for _ in range(2000):
        votes = torch.tensor([1, session.job.plan.slice_bytes == 1 << 17], device=device)
        dist.all_reduce(votes)
        assert votes[0] == SIZE
        if votes[1] == SIZE:
            return
    pytest.fail("the plan has not changed")


if __name__ == "__main__":
    for each in WAITS:
        check_abort(each, torch.device("cpu"))
    check_new_plan(torch.device("cpu"))
    print(f"rank {RANK} has survived all aborts")
