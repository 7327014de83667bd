"""Checks of ``--compare-all`` for all ranks of two machines, on any device.

Inputs are small integers, so that sums are exact in any order.
"""

import contextlib
import itertools
from unittest import mock

import torch
import torch.distributed as dist

from gradsum.deploy.inspect.device.shard_data import all_gather, reduce_scatter
from gradsum.worker.data_parallel.backend.comparison import Comparison
from gradsum.worker.data_parallel.backend.comparison_core import Path
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.traffic import traffic

ROWS, COLUMNS = 257, 128  # of a shard: enough to be carried in any dtype


def lease_paths(pattern):
    """Give the calls of each route these paths in turn: "s" for gradsum, "b" for the backend."""

    def take_lease(self, route, call):
        return (Path.SERVICE if pattern[int(call) % len(pattern)] == "s" else Path.BACKEND), 1

    return mock.patch.object(Comparison, "take_lease", take_lease)


def measure_cache():
    """Return the bytes of this rank's entries and mirrors, which the status must show too."""
    job = default.get().features.find(ShardedJob)
    entries = [*job._owner._entries.values(), *job._mirrors._entries.values()]
    nbytes = sum(entry.data.size for entry in entries)
    assert default.get().session.notes["gather_cache"] == nbytes
    return nbytes


@contextlib.contextmanager
def expect_diverted():
    carried, forwarded = traffic.carried, traffic.forwarded
    with lease_paths("b"):
        yield
    assert traffic.carried == carried and traffic.forwarded > forwarded


def draw_rows(seed, dtype=torch.float32):
    """Return a shard for each rank."""
    shape = dist.get_world_size(), ROWS, COLUMNS
    rows = torch.randint(8, shape, generator=torch.Generator().manual_seed(seed))
    return (rows * (1 + 2j) if dtype.is_complex else rows).to(dtype)


def place(tensor, device):
    """Copy a tensor to the device. Odd ranks get it strided."""
    tensor = tensor.to(device, copy=True)
    return tensor.mT.contiguous().mT if dist.get_rank() % 2 else tensor


def check_gathers(device):
    rank = dist.get_rank()
    dtypes = torch.bfloat16, torch.int16, torch.bool, torch.complex64
    for dtype, is_async in itertools.product(dtypes, (False, True)):
        rows = draw_rows(1, dtype)
        whole = place(torch.zeros_like(rows), device)
        if work := all_gather(whole, place(rows[rank], device), async_op=is_async):
            work.wait()
        assert torch.equal(whole.cpu(), rows), dtype

    rows = draw_rows(2)
    listed = [place(torch.zeros_like(row), device) for row in rows]
    dist.all_gather(listed, rows[rank].to(device))
    assert torch.equal(torch.stack(listed).cpu(), rows)

    with torch.inference_mode():  # rank 0 gathers in place, and the others from the wrong place
        whole = rows[rank].expand_as(rows).contiguous().to(device)
        future = all_gather(whole, whole[0], async_op=True).get_future()
        assert torch.equal(future.wait()[0].cpu(), rows)


def check_scatters(device, has_integer_means):
    rank, size = dist.get_rank(), dist.get_world_size()
    for dtype in torch.bfloat16, torch.int32, torch.complex64:
        rows = draw_rows(3, dtype)
        for op, factor in (dist.ReduceOp.SUM, size), (dist.ReduceOp.AVG, 1):
            if (dtype, factor) == (torch.int32, 1) and not has_integer_means:
                continue
            own = place(torch.zeros_like(rows[0]), device)
            reduce_scatter(own, place(rows + 2 * rank, device), op)
            assert torch.equal(own.cpu(), (rows[rank] + size - 1) * factor), (dtype, op)

    rows = draw_rows(4)
    total = size * (rows[rank] + size - 1)
    own, parts = torch.zeros_like(total, device=device), (rows + 2 * rank).to(device)
    dist.reduce_scatter(own, [place(part, device) for part in parts])
    assert torch.equal(own.cpu(), total)

    if hasattr(dist, "_make_nccl_premul_sum"):
        reduce_scatter(own, parts, dist._make_nccl_premul_sum(0.25))
        assert torch.equal(own.cpu(), total / 4) and torch.equal(parts.cpu(), rows + 2 * rank)

    future = reduce_scatter(parts[0], parts, async_op=True).get_future()  # in place on rank 0
    assert torch.equal(future.wait()[0].cpu(), total)


def check_coalesced(device, *, names_device=False):
    rank, size = dist.get_rank(), dist.get_world_size()
    for second in torch.float32, torch.int32:
        rows = draw_rows(5), draw_rows(6, second)
        wholes = [place(torch.zeros_like(each), device) for each in rows]
        shards = [place(each[rank], device) for each in rows]
        for call, pairs in (all_gather, (wholes, shards)), (reduce_scatter, (shards, wholes)):
            named = device if names_device else None
            with dist._coalescing_manager(device=named, async_ops=True) as works:
                for output, source in zip(*pairs, strict=True):
                    call(output, source)
            works.wait()
        for each, whole, shard in zip(rows, wholes, shards, strict=True):
            assert torch.equal(whole.cpu(), each) and torch.equal(shard.cpu(), size * each[rank])


def check_forms(device, *, has_integer_means=True):
    """Give the backend every form of a call that the exchange accepts."""
    with expect_diverted():
        check_gathers(device)
        check_scatters(device, has_integer_means)
        check_coalesced(device)


def check_chain(device):
    """Let each call read the output of an unfinished one, across switches in both directions."""
    rank, size = dist.get_rank(), dist.get_world_size()
    rows = draw_rows(7)
    whole, shard = torch.zeros_like(rows, device=device), rows[rank].to(device, copy=True)
    with lease_paths("ssbbb"):
        works = []
        for _ in range(5):
            works.append(all_gather(whole, shard, async_op=True))
            if device.type == "cpu":  # the exchange copies a scatter's input at once
                works[-1].wait()
            works.append(reduce_scatter(shard, whole, async_op=True))
        for work in works:
            work.wait()
    assert torch.equal(shard.cpu(), rows[rank] * size**5)
