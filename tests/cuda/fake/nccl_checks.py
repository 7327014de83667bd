"""Three ranks that check the fake NCCL under each backend of torch. Started by test_fake.py."""

import ctypes
import faulthandler
import functools
import importlib.metadata
import itertools
import os
import time
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

SIZE = 3
SECONDS = 400
REGISTERED = importlib.metadata.entry_points(group="torch.distributed.backends").names
BACKENDS = ["nccl", *sorted(REGISTERED & {"nccl2", "nccl-legacy", "nccl-lazy"})]
ROWS = torch.arange(1.0, 10.0).view(SIZE, SIZE)  # one for each rank
fake = ctypes.CDLL(None)
assert_close = functools.partial(torch.testing.assert_close, check_device=False)


def count_outside_bytes():
    """Return the device memory that is in use outside of torch's allocator."""
    free, total = torch.cuda.mem_get_info()
    return total - free - torch.cuda.memory_reserved()


def check_reductions(rank):
    ops = dist.ReduceOp
    cases = [
        (ops.SUM, ROWS.sum(0)),
        (ops.AVG, ROWS.mean(0)),
        (ops.PRODUCT, ROWS.prod(0)),
        (ops.MIN, ROWS[0]),
        (ops.MAX, ROWS[-1]),
    ]
    dtypes = (torch.uint8, torch.int32, torch.int64, torch.half, torch.bfloat16, torch.double)
    for (op, expected), dtype in itertools.product(cases, dtypes):
        x = ROWS[rank].to("cuda", dtype)
        dist.all_reduce(x, op)
        assert_close(x, expected.to(dtype))
    x = ROWS[rank].cuda()
    dist.all_reduce(x, dist._make_nccl_premul_sum(0.5))
    assert_close(x, ROWS.sum(0) / 2)


def check_collectives(rank):
    own = ROWS[rank].cuda()
    out = torch.zeros(SIZE, SIZE, device="cuda")
    dist.gather(own, list(out) if rank == 1 else None, 1)
    assert_close(out, ROWS * (rank == 1))
    dist.all_gather(list(out), own)
    assert_close(out, ROWS)
    dist.all_to_all_single(out[0], own)
    assert_close(out[0], ROWS[:, rank])
    dist.reduce_scatter(out[0, :1], list(own.split(1)))
    assert_close(out[0, 0], ROWS[:, rank].sum())
    dist.reduce(own, 2)
    dist.broadcast(own, 2)
    assert_close(own, ROWS.sum(0))
    dist.barrier()


def check_ring(rank):
    values = torch.arange(1 << 18)  # more than a socket buffers
    sent = (values + rank).cuda()
    received = torch.empty_like(sent)
    left, right = (rank - 1) % SIZE, (rank + 1) % SIZE
    batch = [dist.P2POp(dist.isend, sent, right), dist.P2POp(dist.irecv, received, left)]
    for work in dist.batch_isend_irecv(batch):
        work.wait()
    assert_close(received, values + left)


def check_split(rank):
    before = count_outside_bytes()
    group = dist.split_group(split_ranks=[[0, 2]])
    if rank != 1:
        x = ROWS[rank].cuda()
        dist.all_reduce(x, group=group)
        assert_close(x, ROWS[0] + ROWS[2])
    assert (count_outside_bytes() - before) >> 20 == (0 if rank == 1 else 400)


def check_fractional_rate(rank):
    """Check that a link below 1 Mbit/s takes time. An integer would be 0, or unlimited."""
    x = torch.zeros(20_000, dtype=torch.uint8, device="cuda")
    torch.cuda.synchronize()
    with mock.patch.dict(os.environ, MBIT="0.5"):
        start = time.monotonic()
        dist.broadcast(x, 0)
        torch.cuda.synchronize()
        seconds = time.monotonic() - start
    assert seconds >= 8 * x.nbytes / 0.5e6, f"rank {rank} took only {seconds} s"


def check_sync_batch_norm(rank, shape, is_affine):
    torch.manual_seed(0)
    whole = nn.BatchNorm1d(shape[1], affine=is_affine)
    for weight in whole.parameters():
        nn.init.normal_(weight)
    norm = nn.SyncBatchNorm(shape[1], affine=is_affine, device="cuda")
    norm.load_state_dict(whole.state_dict())
    data = torch.randn(shape, requires_grad=True)
    gradient = torch.randn(shape)
    expected = whole(data)
    expected.backward(gradient)
    own = torch.arange(len(data)).tensor_split(SIZE)[rank]
    x = data[own].detach().cuda().requires_grad_()
    y = norm(x)
    y.backward(gradient[own].cuda())
    assert_close([y, x.grad], [expected[own], data.grad[own]])
    assert_close(norm.state_dict(), whole.state_dict())
    for found, wanted in zip(norm.parameters(), whole.parameters(), strict=True):
        dist.all_reduce(found.grad)
        assert_close(found.grad, wanted.grad)


def main(rank):
    faulthandler.dump_traceback_later(SECONDS, exit=True)
    os.environ["FAKE_MACHINE"] = str(rank // 2)
    torch.set_num_threads(1)
    device = torch.device("cuda", rank)
    torch.cuda.set_device(device)
    for backend in BACKENDS:
        store = dist.FileStore(f"{os.environ['FAKE_DIR']}/{backend}", SIZE)
        dist.init_process_group(backend, store=store, rank=rank, world_size=SIZE, device_id=device)
        for check in (check_reductions, check_collectives, check_ring, check_split):
            check(rank)
        check_fractional_rate(rank)
        check_sync_batch_norm(rank, (7, 4, 5), is_affine=True)
        check_sync_batch_norm(rank, (8, 4), is_affine=False)
        assert fake.fake_communicators() > 0
        dist.destroy_process_group()
        assert fake.fake_communicators() == 0
        assert count_outside_bytes() < 1 << 20
        print(f"passed on {backend}.", flush=True)
    assert fake.fake_crossing_bytes() > 0
    assert fake.fake_contexts() == 1 << rank


if __name__ == "__main__":
    importlib.import_module("torch._dynamo")  # or each rank would, in its first meta kernel
    torch.multiprocessing.start_processes(main, nprocs=SIZE, start_method="fork")
