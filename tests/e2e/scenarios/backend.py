"""The torch.distributed backend "gradsum": collectives, stock DDP, FSDP2 and HSDP on it."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Iterator
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.tensor as tensors
from torch._C._distributed_c10d import FileStore
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import gradsum.torch
from gradsum.errors import UsageError
from tests.e2e.models import batch, mlp, seeded, train_alone, weights
from tests.e2e.scenarios.training import FEW, STEPS, Digits, _cnn
from tests.e2e.stage import Stage, close, equal, scenario
from tests.support.process_groups import process_group


@contextlib.contextmanager
def group(stage: Stage, backend: str = "gradsum") -> Iterator[None]:
    """The default process group, of the scenario's ranks."""
    assert gradsum.torch.attach is not None
    stage.meet()
    store = FileStore(str(stage.folder / f"store {stage.name} {backend}"), stage.size)
    with process_group(backend, store, stage.rank, stage.size):
        yield


@scenario(ranks=(2, 3), limit=60.0)
@scenario(ranks=(2, 3), services=("slices of 64",), limit=60.0, long=True)
def stock_ddp_on_the_backend_equals_the_single_process(stage: Stage) -> None:
    digits = Digits()
    steps = range(STEPS if "64" not in stage.name else FEW)
    model, alone = seeded(_cnn, stage.rank), seeded(_cnn, 0)
    with group(stage):
        assert dist.get_backend() == "gradsum"
        ddp = DistributedDataParallel(model, bucket_cap_mb=0.002)
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
        for step in steps:
            optimizer.zero_grad()
            digits.loss(ddp, stage.rank, step).backward()
            optimizer.step()
    plain = torch.optim.SGD(alone.parameters(), lr=0.1, momentum=0.9)
    train_alone(alone, plain, digits.loss, stage.size, steps)
    for (name, p), (_, q) in zip(weights(model), weights(alone), strict=True):
        close(p, q, 1e-5, name)
    stage.same(*model.parameters())
    assert stage.pushes() >= 2 * len(steps), "the service summed nothing"


@scenario(ranks=(2, 3))
def sums_and_means_of_all_kinds(stage: Stage) -> None:
    everyone = range(stage.size)
    with group(stage):
        for dtype in (torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.int8):
            mine = torch.arange(6).reshape(2, 3).to(dtype) + stage.rank
            whole = sum(torch.arange(6).reshape(2, 3) + rank for rank in everyone)
            assert isinstance(whole, torch.Tensor)
            strided = torch.zeros(3, 2, dtype=dtype).t()
            strided.copy_(mine)
            for tensor in (mine, strided):
                dist.all_reduce(tensor)
                equal(tensor, whole.to(dtype), str(dtype))
        mean = torch.tensor([1.0, 2.0]) * stage.rank
        dist.all_reduce(mean, dist.ReduceOp.AVG)
        equal(mean, torch.tensor([1.0, 2.0]) * sum(everyone) / stage.size)
        turned = torch.tensor([1 + 2j]) * (stage.rank + 1)
        dist.all_reduce(turned)
        equal(turned, torch.tensor([1 + 2j]) * sum(r + 1 for r in everyone))
        for operation, result in (
            (dist.ReduceOp.MAX, stage.size),
            (dist.ReduceOp.MIN, 1),
            (dist.ReduceOp.PRODUCT, 2 if stage.size == 2 else 6),
        ):
            value = torch.tensor([stage.rank + 1])
            dist.all_reduce(value, operation)
            equal(value, torch.tensor([result]))
        scalar, none = torch.tensor(float(stage.rank)), torch.empty(0, 3)
        dist.all_reduce(scalar)
        dist.all_reduce(none)
        equal(scalar, torch.tensor(float(sum(everyone))))
        out = functional.all_reduce(torch.ones(3) * stage.rank, "sum", list(everyone))
        equal(out.wait() if hasattr(out, "wait") else out, torch.ones(3) * sum(everyone))


@scenario(ranks=(2, 3))
def a_metric_that_lightning_logs_is_divided_by_the_mean_batch_size(stage: Stage) -> None:
    """``self.log(..., sync_dist=True)`` averages batch sizes, which are integers."""
    with group(stage):
        for dtype in (torch.int64, torch.int32, torch.uint8):
            sizes = torch.tensor([[200, 100, 100][stage.rank], 7 + stage.rank], dtype=dtype)
            dist.all_reduce(sizes, dist.ReduceOp.AVG)
            right = [150, 7] if stage.size == 2 else [133, 8]
            equal(sizes, torch.tensor(right, dtype=dtype), str(dtype))


@scenario(ranks=(3,))
def many_calls_at_once_and_smaller_groups(stage: Stage) -> None:
    with group(stage):
        tensors = [torch.full((500,), float(stage.rank + i)) for i in range(40)]
        works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
        for i, work in enumerate(works):
            assert work is not None
            if i % 2:
                work.wait()
            else:
                equal(work.get_future().wait()[0], torch.full((500,), 3.0 + 3 * i))
            assert work.is_completed()
            equal(tensors[i], torch.full((500,), 3.0 + 3 * i), f"call {i}")
        with dist._coalescing_manager(async_ops=True) as together:  # type: ignore[attr-defined]
            pair = [torch.ones(2) * stage.rank, torch.ones(5)]
            for tensor in pair:
                dist.all_reduce(tensor)
        together.wait()
        equal(pair[0], torch.ones(2) * 3)
        equal(pair[1], torch.ones(5) * 3)
        sub, again = dist.new_group([0, 2]), dist.new_group([0, 1, 2])
        value = torch.tensor([1.0 + stage.rank])
        before = stage.pushes()
        if stage.rank != 1:
            for _ in range(3):
                dist.all_reduce(value, group=sub)
            equal(value, torch.tensor([16.0]))
            assert stage.pushes() == before + 3, "the service did not sum the smaller group"
            mean = torch.full((3,), float(stage.rank))
            dist.all_reduce(mean, dist.ReduceOp.AVG, group=sub)
            equal(mean, torch.ones(3))
        halves = dist.new_group([1, 2]), dist.new_group([0, 1])
        for members, half in zip(([1, 2], [0, 1]), halves, strict=True):
            if stage.rank in members:
                part = torch.full((700,), 4.0**stage.rank)
                dist.all_reduce(part, group=half)
                equal(part, torch.full((700,), sum(4.0**rank for rank in members)))
        whole = torch.tensor([1.0 + stage.rank])
        dist.all_reduce(whole, group=again)
        equal(whole, torch.tensor([6.0]))


@scenario(ranks=(2, 3))
def what_is_no_sum_goes_over_gloo(stage: Stage) -> None:
    everyone = list(range(stage.size))
    with group(stage):
        mine = batch(stage.rank, 0)
        found = [torch.empty(3, 4) for _ in everyone]
        dist.all_gather(found, mine)
        for rank in everyone:
            equal(found[rank], batch(rank, 0))
        copy = mine.clone()
        dist.broadcast(copy, stage.size - 1)
        equal(copy, batch(stage.size - 1, 0))
        part = torch.empty(2)
        dist.reduce_scatter_tensor(part, torch.arange(2.0 * stage.size))
        equal(part, torch.arange(2.0 * stage.rank, 2.0 * stage.rank + 2) * stage.size)
        for _ in range(100):  # with Python's lock held these calls end in a deadlock
            _one_to_all_and_back(stage)
        peer = (stage.rank + 1) % stage.size
        got = torch.empty(1)
        works = dist.batch_isend_irecv(
            [
                dist.P2POp(dist.isend, torch.tensor([float(stage.rank)]), peer),
                dist.P2POp(dist.irecv, got, (stage.rank - 1) % stage.size),
            ]
        )
        for work in works:
            work.wait()
        equal(got, torch.tensor([float((stage.rank - 1) % stage.size)]))
        objects: list[object] = [None] * stage.size
        dist.all_gather_object(objects, {"rank": stage.rank})
        equal(objects, [{"rank": rank} for rank in everyone])
        dist.barrier()
        _shards_of_a_tensor(stage)


@scenario(ranks=(2, 3))
def gloo_takes_the_shapes_that_nccl_takes(stage: Stage) -> None:
    rank, size, everyone = stage.rank, stage.size, range(stage.size)
    with group(stage):
        whole = torch.arange(6.0 * size)
        for outer, inner in (((1, -1), (6,)), ((-1,), (2, 3)), ((size, 2, 3), (2, 3))):
            mine = whole[6 * rank : 6 * rank + 6].view(inner)  # SyncBatchNorm, accelerate, stacked
            gathered, part = torch.zeros(6 * size).view(outer), torch.zeros(inner)
            dist.all_gather_into_tensor(gathered, mine)
            equal(gathered, whole.view(outer))
            dist.reduce_scatter_tensor(part, gathered)
            equal(part, mine * size)
        found = [torch.zeros(2, each).t() for each in everyone]
        dist.all_gather(found, torch.arange(2.0 * rank).view(rank, 2) + rank)
        for each in everyone:
            equal(found[each], torch.arange(2.0 * each).view(each, 2) + each)
        found = [torch.zeros(1 + rank * each) for each in everyone]  # equal sizes on rank 0 only
        sent = [torch.full((1 + rank * each,), 10.0 * rank + each) for each in everyone]
        dist.all_to_all(found, sent, async_op=True).get_future().wait()
        for each in everyone:
            equal(found[each], torch.full((1 + rank * each,), 10.0 * each + rank))
        largest = torch.tensor([rank + 1.0])
        dist.group.WORLD.allreduce(largest, op=dist.ReduceOp.MAX).wait()
        equal(largest, torch.tensor([float(size)]))


def _shards_of_a_tensor(stage: Stage) -> None:
    mesh = init_device_mesh("cpu", (stage.size,))
    sharded = tensors.distribute_tensor(torch.arange(6.0), mesh, [tensors.Shard(0)])
    for _ in range(300):  # as above
        equal(sharded.full_tensor(), torch.arange(6.0))


def _one_to_all_and_back(stage: Stage) -> None:
    """gather, scatter, reduce and all_to_all, as tensors and as lists."""
    rank, everyone = stage.rank, range(stage.size)
    held = [torch.empty(2) for _ in everyone] if rank == 0 else None
    dist.gather(torch.ones(2) * rank, held)
    for number, tensor in enumerate(held or ()):
        equal(tensor, torch.ones(2) * number)
    dealt = torch.empty(2)
    dist.scatter(dealt, [torch.ones(2) * number for number in everyone] if rank == 0 else None)
    equal(dealt, torch.ones(2) * rank)
    total = torch.ones(2) * rank
    dist.reduce(total, 0)
    if rank == 0:
        equal(total, torch.ones(2) * sum(everyone))
    turned = torch.empty(stage.size)
    dist.all_to_all_single(turned, torch.arange(float(stage.size)) + 10 * rank)
    equal(turned, 10 * torch.arange(float(stage.size)) + rank)
    parts = torch.empty(2)
    dist.reduce_scatter(parts, [torch.ones(2) * (rank + number) for number in everyone])
    equal(parts, torch.ones(2) * (sum(everyone) + stage.size * rank))
    swapped = [torch.empty(2) for _ in everyone]
    dist.all_to_all(swapped, [torch.ones(2) * (10 * rank + number) for number in everyone])
    equal(torch.stack(swapped)[:, 0], 10 * torch.arange(float(stage.size)) + rank)


@scenario(ranks=(3,))
def tensors_of_some_ranks_only(stage: Stage) -> None:
    """Domains by hand: each sum is of its ranks, divided by their number."""
    gradsum.declare("pair", gradsum.Policy(ranks=(0, 2)))
    for step in range(1, 4):
        if stage.rank != 1:
            total = gradsum.push_pull(torch.full((300,), 4.0**stage.rank * step), name="pair")
            equal(total, torch.full((300,), 17.0 * step / 2))
        everyone = gradsum.push_pull(torch.ones(3) * stage.rank, average=False, name="all")
        equal(everyone, torch.ones(3) * 3)
    if stage.rank == 1:
        with pytest.raises(UsageError, match="rank 1 is not in the domain of tensor 'pair'"):
            gradsum.push_pull(torch.zeros(300), name="pair")
    gradsum.declare("beyond", gradsum.Policy(ranks=(0, 3)))
    with pytest.raises(UsageError, match="names rank 3 of a job of 3 workers"):
        gradsum.push_pull(torch.zeros(2), name="beyond")


@scenario(ranks=(2, 3))
def ddp_on_the_backend_joins_with_uneven_batches(stage: Stage) -> None:
    """As over Gloo, bit for bit with two ranks."""
    results: list[list[torch.Tensor]] = []
    for backend in ("gradsum", "gloo"):
        with group(stage, backend):
            ddp = DistributedDataParallel(seeded(mlp, 0), bucket_cap_mb=0.0001)
            optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
            before = stage.pushes()
            with ddp.join():
                for step in range(3 + 2 * stage.rank):
                    optimizer.zero_grad()
                    ddp(batch(stage.rank, step)).square().mean().backward()
                    optimizer.step()
            assert backend == "gloo" or stage.pushes() > before
            results.append([p.detach().clone() for p in ddp.parameters()])
            stage.same(*results[-1])
    for ours, theirs in zip(*results, strict=True):
        close(ours, theirs, 1e-6)


@scenario()
def a_subgroup_keeps_its_device(stage):
    if "device_id" in inspect.signature(dist.new_group).parameters:
        with group(stage):
            device = torch.device("cuda", stage.rank)
            assert dist.new_group(device_id=device).bound_device_id == device


@scenario(ranks=(4,), limit=60.0, long=True)
def a_subgroup_can_be_destroyed_right_after_its_creation(stage):
    """On a busy machine, Gloo returns on some ranks while others are still connecting."""
    with group(stage):
        for _ in range(100):
            dist.destroy_process_group(dist.new_group())
        total = torch.tensor([1.0 + stage.rank])
        dist.all_reduce(total)
        assert total.item() == 10


@scenario()
def the_powersgd_hook_gives_the_gradients_of_gloo(stage):
    """It starts all-reduces in callbacks, which Gloo keeps in order only if each one blocks."""

    def train():
        model = seeded(lambda: torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(3))), 0)
        ddp = DistributedDataParallel(model, bucket_cap_mb=0.001)
        ddp.register_comm_hook(
            powersgd.PowerSGDState(None, start_powerSGD_iter=2), powersgd.powerSGD_hook
        )
        generator = torch.Generator().manual_seed(stage.rank)
        for _ in range(4):
            model.zero_grad()
            ddp(torch.randn(4, 16, generator=generator)).square().sum().backward()
        return torch.cat([p.grad.flatten() for p in model.parameters()])

    def block(*args, start=dist.all_reduce, **kwargs):
        work = start(*args, **kwargs)
        work.get_future().wait()
        return work

    with group(stage, "gloo"), mock.patch.object(dist, "all_reduce", block):
        expected = train()
    with group(stage):
        equal(train(), expected)
        with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce):
            equal(train(), expected)


@scenario()
def join_counts_the_active_ranks_past_a_wrapper_of_all_reduce(stage):
    with group(stage), mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce):
        ddp = DistributedDataParallel(torch.nn.Linear(1, 1))
        with ddp.join(divide_by_initial_world_size=False):
            for step in range(stage.rank + 1):
                ddp.zero_grad()
                ddp(torch.tensor([6.0 * stage.rank])).backward()
                equal(ddp.module.weight.grad.item(), 3.0 * (step + stage.size - 1))


@scenario()
def a_barrier_completes_earlier_sums(stage):
    with group(stage):
        dense, strided = (torch.full((64, 64), stage.rank + 1.0) for _ in range(2))
        for tensor in (dense, strided[:, ::2]):
            dist.all_reduce(tensor, async_op=True)
        dist.barrier()
        equal(dense, torch.full((64, 64), 3.0))
        equal(strided[:, ::2], dense[:, ::2])
