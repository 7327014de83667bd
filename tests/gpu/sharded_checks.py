"""Checks of ``--collectives`` for all ranks of two machines, with real or simulated GPUs.

Inputs are small integers, so that sums are exact in any order.
"""

import contextlib
import functools
import os

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from gradsum.deploy.inspect.device.shard_data import ShardData, count_carried, draw_rows
from gradsum.worker.data_parallel.backend.override import suspend_override
from gradsum.worker.session.global_session import default

COUNT = 10_007  # elements of a shard: enough to be carried, and not aligned
WIDTH, BLOCKS, STEPS = 191, 2, 3
CYCLES = 30_000_000
POLICIES = {
    "float32": MixedPrecisionPolicy(),
    "mixed": MixedPrecisionPolicy(torch.bfloat16, torch.float32),
    "bfloat16": MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16),
}
TOLERANCES = {"float32": 1e-5, "mixed": 0.01, "bfloat16": 0.04}
"""The rounding errors of these policies, relative to the largest change of a weight."""


def carries_scatters():
    return default.client.session.settings.collectives == "all"


@contextlib.contextmanager
def expect_carried(gathers=0, scatters=0, nbytes=4 * COUNT):
    """Require that the block sends so many shards, and scatters only with ``all``."""
    before = count_carried()
    yield
    found = (count_carried() - before) / nbytes
    assert found == gathers + scatters * carries_scatters(), f"{found} shards were carried"


class Data(ShardData):
    """The tensors of a gather and a scatter in a group, with assertions about their results."""

    def __init__(self, seed=0, group=None, count=COUNT, dtype=torch.float32):
        rows = draw_rows(seed, dist.get_world_size(group), count, dtype)
        super().__init__(rows, dist.get_rank(group))

    def check_gather(self):
        assert torch.equal(self.gathered.cpu(), self.rows.flatten()), "the gather is wrong"

    def check_scatter(self, factor=1):
        assert torch.equal(self.reduced.cpu(), self.sum * factor), "the scatter is wrong"

    def check(self):
        self.check_gather(), self.check_scatter()


# -- the forms of a call -------------------------------------------------------------------------


def check_lists():
    data = Data(1)
    outputs = [torch.zeros_like(data.shard) for _ in data.rows]
    with expect_carried(1, 1):
        dist.all_gather(outputs, data.shard)
        dist.reduce_scatter(data.reduced, [each.clone() for each in data.parts.split(COUNT)])
    data.gathered = torch.cat(outputs)
    data.check()


def check_in_place():
    """Use several windows, of which the last is short."""
    count = default.client.session.settings.staging_bytes // 16 // dist.get_world_size() + 3
    data = Data(2, count=count)
    data.shard = data.gathered.split(count)[data.rank].copy_(data.shard)
    data.reduced = data.parts.split(count)[data.rank]
    with expect_carried(1, 1, 4 * count):
        data.gather(), data.scatter()
    data.check()


def check_coalesced(names_device=False):
    for is_async in False, True:
        batch = Data(3), Data(4, count=2 * COUNT)
        device = batch[0].shard.device if names_device else None
        with expect_carried(3, 3):
            for call in Data.gather, Data.scatter:
                with dist._coalescing_manager(device=device, async_ops=is_async) as works:
                    for data in batch:
                        call(data)
                works.wait()
        for data in batch:
            data.check()


def check_async():
    """Start calls on a stream that is still computing their inputs, and wait on another."""
    data, side = Data(5), torch.cuda.Stream()
    data.shard.neg_(), data.parts.neg_()
    side.wait_stream(torch.cuda.current_stream())
    works = []
    with expect_carried(1, 1), torch.cuda.stream(side):
        for tensor, call in (data.shard, data.gather), (data.parts, data.scatter):
            torch.cuda._sleep(CYCLES)
            tensor.neg_()
            works.append(call(async_op=True))
    for work in works:
        work.wait()
    data.check()


def check_futures():
    data = Data(6)
    with expect_carried(1, 1):
        works = data.gather(async_op=True), data.scatter(async_op=True)
    futures = [work.get_future().then(lambda done: done.value()[0].clone()) for work in works]
    data.gathered, data.reduced = (future.wait() for future in futures)
    data.check()


def check_functional():
    data = Data(7)
    with expect_carried(1, 1):
        data.gathered = functional.all_gather_tensor(data.shard, 0, dist.group.WORLD) + 0
        data.reduced = functional.reduce_scatter_tensor(data.parts, "sum", 0, dist.group.WORLD) + 0
    data.check()


def check_factors():
    """Scatter with AVG, and with PREMUL_SUM of a number and of a tensor."""
    data = Data(8)
    with expect_carried(scatters=3):
        for factor in 0.375, torch.tensor([0.75], device="cuda"):
            data.scatter(op=dist._make_nccl_premul_sum(factor))
            data.check_scatter(float(factor))
        data.scatter(op=dist.ReduceOp.AVG)
    assert torch.equal(data.reduced.cpu(), data.sum / len(data.rows))


def check_unwaited(kind):
    """Gather the output of an asynchronous call of NCCL, which its stream would order."""
    data = Data(9)
    if kind == "broadcast":
        work = dist.broadcast(data.shard, 0, async_op=True)
    elif kind == "maximum":
        work = dist.all_reduce(data.shard, dist.ReduceOp.MAX, async_op=True)
    else:
        with dist._coalescing_manager(device=data.shard.device, async_ops=True) as work:
            dist.broadcast(data.shard, 0, async_op=True)
    with expect_carried(1):
        data.gather(async_op=True).wait()
    work.wait()
    data.rows[:] = data.rows.amax(0) if kind == "maximum" else data.rows[0].clone()
    data.check_gather()


def check_group(group):
    data = Data(10, group)
    with expect_carried(1, 1):
        data.gather(group=group), data.scatter(group=group)
    data.check()


def check_counterparts():
    """Use groups with one rank on each machine."""
    gpus = int(os.environ["LOCAL_WORLD_SIZE"])
    check_group(dist.new_subgroups_by_enumeration([[it, it + gpus] for it in range(gpus)])[0])


CALLS = {
    "lists": check_lists,
    "in_place": check_in_place,
    "coalesced": check_coalesced,
    "batch": functools.partial(check_coalesced, names_device=True),
    "async": check_async,
    "futures": check_futures,
    "functional": check_functional,
    "factors": check_factors,
    "after_broadcast": functools.partial(check_unwaited, "broadcast"),
    "after_maximum": functools.partial(check_unwaited, "maximum"),
    "after_batch": functools.partial(check_unwaited, "batch"),
    "counterparts": check_counterparts,
    "gloo": lambda: check_group(dist.new_group(backend="gloo")),
}


# -- FSDP2 ---------------------------------------------------------------------------------------


@functools.cache
def get_mesh(is_stock):
    """Return all ranks in one dimension: in the default group, or in one of torch's own."""
    if not is_stock:
        return dist.DeviceMesh.from_group(dist.group.WORLD, "cuda")
    with suspend_override():
        group = dist.new_group(backend="nccl")
    assert type(group) is dist.ProcessGroup
    return dist.DeviceMesh.from_group(group, "cuda")


def make_model(policy="float32", is_stock=False, between=nn.Tanh):
    torch.manual_seed(0)
    blocks = (nn.Sequential(nn.Linear(WIDTH, WIDTH), between()) for _ in range(BLOCKS))
    model = nn.Sequential(*blocks).cuda()
    for module in *model, model:
        fully_shard(module, mesh=get_mesh(is_stock), mp_policy=POLICIES[policy])
    return model


def take_step(model, step):
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    inputs = torch.randn(3, WIDTH, generator=generator).cuda()
    (model(inputs).float() - inputs).square().mean().backward()
    for parameter in model.parameters():  # for the race checker: see device/scenarios/fsdp.py
        parameter.grad.to_local().record_stream(torch.cuda.current_stream())
    torch.optim.SGD(model.parameters(), 1.0).step()
    model.zero_grad()


def read_weights(model):
    return torch.cat([each.detach().to_local().flatten() for each in model.parameters()]).cpu()


def compare_weights(policy):
    """Train with and without gradsum. ``error`` is relative to the largest change of a weight."""
    stock, model = make_model(policy, is_stock=True), make_model(policy)
    initial, types = read_weights(stock), POLICIES[policy]
    gathered, reduced = (it or torch.float32 for it in (types.param_dtype, types.reduce_dtype))
    elements = BLOCKS * -(-WIDTH // dist.get_world_size()) * (WIDTH + 1)
    for step in range(STEPS):
        with expect_carried():
            take_step(stock, step)
        with expect_carried(2 * gathered.itemsize, reduced.itemsize, elements):
            take_step(model, step)
    found, wanted = read_weights(model), read_weights(stock)
    return {
        "has_equal_bits": torch.equal(found.view(torch.int32), wanted.view(torch.int32)),
        "error": float((found - wanted).abs().max() / (wanted - initial).abs().max()),
    }
