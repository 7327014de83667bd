"""The backend "gradsum" of torch.distributed."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.nn.parallel import DistributedDataParallel

import gradsum.torch  # noqa: F401
from gradsum.errors import UsageError
from gradsum.worker.data_parallel.backend import sharded_calls
from gradsum.worker.data_parallel.backend.verify.job import Verification
from gradsum.worker.session.global_session import default
from tests.device.run import device_scenario
from tests.device.scenarios.ddp import train
from tests.device.scenarios.optimizers import make_mlp
from tests.gpu.sharded_checks import COUNT, expect_carried
from tests.support.comparison import get_comparison, shorten_comparison


@device_scenario()
def backend_ddp(run):
    run.init_process_group("gradsum")
    torch.manual_seed(run.rank)  # DDP broadcasts the weights
    return train(run, DistributedDataParallel(make_mlp().to(run.device), bucket_cap_mb=0.05))


@device_scenario()
def backend_compare(run):
    with shorten_comparison():
        run.stage.again(compare=True)
        run.init_process_group("gradsum")
        model = DistributedDataParallel(make_mlp().to(run.device), bucket_cap_mb=0.05)
        weights = train(run, model, steps=10, has_budget=run.habit.has_nccl)
    comparison, pushes = get_comparison(), run.stage.pushes()
    assert comparison.schedule.is_decided
    on_host = {start.event is None for _, start, *_ in comparison._samples}
    assert on_host == {run.device.type == "cpu"}
    strided, mean = run.draw(0, 5, 8), run.draw(1, 5)
    dist.all_reduce(strided[:, ::2], dist.ReduceOp.AVG)
    dist.all_reduce(mean, dist.ReduceOp.AVG)
    assert run.stage.pushes() == pushes
    return [*weights, strided, mean]


@device_scenario()
def backend_verify(run):
    """Taking the samples causes no race, and on a GPU with NCCL it never blocks the host."""
    run.stage.again(verify=True)
    run.init_process_group("gradsum")
    model = DistributedDataParallel(make_mlp().to(run.device), bucket_cap_mb=0.05)
    weights = train(run, model, has_budget=run.habit.has_nccl)
    mean = run.draw(1, 5, 8)
    dist.all_reduce(mean.t(), dist.ReduceOp.AVG, async_op=True).wait()
    verification = default.get().features.find(Verification)
    verification.wait_for_samples()
    assert verification._tally.calls["all-reduce"] > 3
    return [*weights, mean.mul_(2)]


@device_scenario()
def backend_sums(run):
    run.init_process_group(f"cpu:gradsum,{run.habit.device_type}:gradsum")
    results = []
    for step in range(3):
        tensors = [run.draw(step, 5 + n, 7) for n in range(5)]
        pushes = run.stage.pushes()
        with run.budget("data_parallel", step=step):
            dist.all_reduce(tensors[0])
            work = dist.all_reduce(tensors[1].t(), dist.ReduceOp.AVG, async_op=True)
            future = dist.all_reduce(tensors[2], async_op=True).get_future()
            dist.group.WORLD.allreduce_coalesced(tensors[3:]).wait()
            work.wait()
            future.wait()
            results += [2 * each for each in tensors]
        assert run.stage.pushes() > pushes
    return results


@device_scenario()
def backend_collectives(run):
    run.init_process_group("gradsum")
    rank, mine = run.rank, run.draw(0, 4, 3)
    largest, first, reduced = mine.clone(), mine.clone(), mine.clone()
    dist.all_reduce(largest, dist.ReduceOp.MAX)
    dist.broadcast(first, 0, async_op=True).wait()
    dist.reduce(reduced, 1)
    stacked, part, swapped = mine.new_empty(2, 4, 3), mine.new_empty(6), torch.empty_like(mine)
    dist.all_gather_single(stacked, mine)
    dist.reduce_scatter_single(part, mine)
    dist.all_to_all_single(swapped, mine)
    uneven = [mine.new_empty(1, 3), mine.new_empty(2, 3)]
    if run.device.type != "cuda" or not run.habit.has_nccl:  # the stand-in needs equal sizes
        dist.all_gather(uneven, mine[: rank + 1])
        assert all(torch.equal(uneven[r], run.draw(0, 4, 3, rank=r)[: r + 1]) for r in range(2))
    gathered = [torch.zeros_like(mine) for _ in range(2)]
    dist.gather(mine, gathered if rank == 0 else None, 0)
    summed = functional.all_reduce(mine, "sum", dist.group.WORLD) + 0
    dist.barrier()
    return [largest, first, reduced * rank, stacked, part, swapped, *gathered, summed, mine]


@device_scenario()
def backend_sends(run):
    run.init_process_group("gradsum")
    mine, other = run.draw(0, 9), 1 - run.rank
    theirs = torch.empty_like(mine)
    batch = [dist.P2POp(dist.isend, mine, other), dist.P2POp(dist.irecv, theirs, other)]
    if run.device.type == "cuda" and not run.habit.has_nccl:
        with pytest.raises(UsageError, match="needs NCCL"):
            dist.batch_isend_irecv(batch)
        return [run.draw(0, 9, rank=other)]
    for work in dist.batch_isend_irecv(batch):
        work.wait()
    return [theirs]


@device_scenario(tolerance=0)
def backend_shards(run):
    """Carry gathers and scatters between two ranks that count as two machines."""
    run.stage.again(collectives="all")
    with mock.patch.object(sharded_calls, "identify_place", lambda: bytes([run.rank])):
        run.init_process_group("gradsum")
    mine, parts = run.draw(0, COUNT), run.draw(1, 2, COUNT)
    gathered, listed = torch.empty_like(parts), [torch.empty_like(mine) for _ in range(2)]
    with expect_carried(2, 1):
        dist.all_gather_single(gathered, mine, async_op=True).get_future().wait()
        dist.reduce_scatter_single(parts[run.rank], parts, dist.ReduceOp.AVG)
        dist.all_gather(listed, parts[run.rank])
    assert all(torch.equal(gathered[r], run.draw(0, COUNT, rank=r)) for r in range(2))
    assert torch.equal(torch.stack(listed), sum(run.draw(1, 2, COUNT, rank=r) for r in (0, 1)) / 2)
    return [gathered, parts, *listed]
