"""Starts collectives in the callbacks of sums, in a group that replaces Gloo."""

import sys

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
RANK = dist.get_rank()
SIDE = dist.new_group()


def own(count=1 << 15):
    return torch.full((count,), RANK + 1.0)


def start_sum():
    return dist.all_reduce(own(), async_op=True)


def start_gather():
    return dist.all_gather_into_tensor(torch.empty(2 << 15), own(), async_op=True)


def start_early(start, attach):
    """Return ``attach`` of a call's future. Rank 1 starts the call only after rank 0 has."""
    if RANK == 1:
        dist.barrier(SIDE)
    result = attach(start().get_future())
    if RANK == 0:
        dist.barrier(SIDE)
    return result


def make_calls(done):
    total, largest, nested = done.value()[0].clone(), own(), own()
    gathered = torch.empty(2 << 15)
    dist.all_reduce(total)
    dist.all_reduce(largest, dist.ReduceOp.MAX)
    dist.all_gather_into_tensor(gathered, own())
    dist.all_reduce(nested, async_op=True).get_future().wait()
    return [it[-1].item() for it in (total, largest, gathered, nested)]


def rescale(_, bucket):
    def multiply(done):
        total = done.value()[0][:1].clone()
        dist.all_reduce(total)
        return done.value()[0] * (total / done.value()[0][0])  # twice, if the ranks agree

    return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(multiply)


class Weights(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = torch.nn.ParameterList(own(64) for _ in range(6))

    def forward(self, factor):
        return sum(weight.sum() * (factor + index) for index, weight in enumerate(self.weights))


def check_results():
    assert start_early(start_sum, lambda it: it.then(make_calls)).wait() == [6, 2, 2, 3]
    assert start_early(start_gather, lambda it: it.then(make_calls)).wait() == [4, 2, 2, 3]
    model = DistributedDataParallel(Weights(), bucket_cap_mb=1e-4)
    model.register_comm_hook(None, rescale)
    for _ in range(4):
        model.zero_grad()
        model(RANK + 1.0).backward()
        assert [it.grad[-1].item() for it in model.parameters()] == [6, 10, 14, 18, 22, 26]
    print(f"rank {RANK} has right results")


def race():
    """The script ignores the future, and its own sum has the size of the callback's."""

    def attach(future):
        future.add_done_callback(lambda _: dist.all_reduce(own(5), async_op=True))
        dist.all_reduce(own(5), async_op=True)
        return future

    start_early(start_sum, attach).wait()


{"results": check_results, "race": race}[sys.argv[1]]()
