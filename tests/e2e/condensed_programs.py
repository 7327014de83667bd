"""Programs whose tensors are large enough to be condensed. See test_condensed_bits.py."""

from __future__ import annotations

import hashlib
import math

import torch
from torch import nn

import gradsum
import gradsum.horovod as hvd
from tests.promises.models import fill, flatten, make_sgd, make_values, train

PROGRAMS = {}
FLOATS = torch.float16, torch.bfloat16, torch.float32, torch.float64
LENGTH = 40_003


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def make_noise(seed, *shape):
    """Return float32 numbers of both signs and many magnitudes, which use all of their bits."""
    index = torch.arange(math.prod(shape)) + 1009 * (seed + 1)
    mixed = (index * index % 2147483647 * 48271 + index * 7919) % 2147483647
    bits = (mixed & 0x7FFFFF) | (116 + (mixed >> 23) % 11) << 23
    signs = 1 - 2 * (mixed >> 30)
    return (bits.int().view(torch.float32) * signs).reshape(shape)


def digest(tensor):
    """Return a text that depends on the dtype and on all bits, except those within a NaN."""
    flat = tensor.detach().to_dense().cpu().flatten().clone()
    if flat.is_complex():
        flat = torch.view_as_real(flat).flatten()
    if flat.is_floating_point():
        flat[flat.isnan()] = math.nan
    data = flat.view(torch.uint8).numpy().tobytes()
    return f"{str(tensor.dtype).removeprefix('torch.')} {hashlib.sha256(data).hexdigest()[:16]}"


def own(*shape, seed=0):
    return make_noise(8 * seed + gradsum.rank(), *shape)


def sum_and_average(tensor, name):
    total = gradsum.push_pull(tensor, False, f"sum of {name}")
    return [digest(total), digest(gradsum.push_pull(tensor, True, f"mean of {name}"))]


def make_special_values(dtype):
    """Return values in which each special number of a rank meets each of the next rank's."""
    info = torch.finfo(dtype)
    numbers = [0.0, -0.0, math.inf, -math.inf, math.nan, info.max, info.min, info.tiny, 1.0]
    numbers += [info.tiny / 4, -info.tiny * info.eps]
    special = torch.tensor(numbers, dtype=torch.float64).to(dtype)
    values = own(LENGTH).bfloat16().to(dtype)
    index = torch.arange(1000)
    values[index * 13] = special[index // len(special) ** gradsum.rank() % len(special)]
    values[20_000:24_000] = -0.0
    values[24_000:28_000] = info.tiny / 4
    values[28_000:30_000] = info.max
    return values


@program
def special_values():
    """Sum infinities, NaNs, negative zeros, subnormal numbers and the largest numbers."""
    return [sum_and_average(make_special_values(dtype), str(dtype)) for dtype in FLOATS]


@program
def rows_of_zeros():
    """Sum tables of each dtype in which the ranks have touched different rows, or none."""
    rank, results = gradsum.rank(), []
    for dtype in (*FLOATS, torch.complex64, torch.int8, torch.uint8, torch.int32, torch.int64):
        table = (own(700, 67) * 50).abs().to(dtype)
        table[torch.arange(700) % (5 + rank) > 0] = 0
        results.append(sum_and_average(table, f"{dtype} rows"))
        results.append(sum_and_average(table * rank, f"{dtype} on some ranks"))
    signed = torch.zeros(LENGTH)
    signed[: 10_000 * (1 + rank)] = -0.0
    return [*results, sum_and_average(signed, "signed zeros")]


@program
def reused_buffer():
    """Sum one buffer in place, and refill it at once with dense, rounded and zero values."""
    buffer, results = torch.empty(300_000), []
    for step in range(6):
        values = own(len(buffer), seed=step)
        buffer.copy_((values, values.bfloat16(), values.relu() * 0)[step % 3])
        gradsum.push_pull_inplace(buffer, name="buffer")
        results.append(digest(buffer))
    return results


@program
def broadcast_bits():
    """Broadcast integers that are stored as floats, many of which are NaNs."""
    bits = own(LENGTH).view(torch.int32) >> 12 << 12 | 0x7F000000
    state = {str(dtype): bits.clone().view(dtype) for dtype in FLOATS[:3]}
    state["mask"] = torch.arange(LENGTH) > 30_000 + gradsum.rank()
    gradsum.broadcast_parameters(state, root_rank=1)
    return [digest(tensor.view(torch.uint8)) for tensor in state.values()]


@program
def large_running_values():
    """Add sparse and dense updates to values that the servers keep."""
    results = []
    for dtype in FLOATS[2:]:
        gradsum.declare(str(dtype), gradsum.Policy(op="state", root=0))
        for turn, rank in enumerate((0, 1, 1, 0)):
            if gradsum.rank() == rank:
                update = own(LENGTH, seed=turn).bfloat16().to(dtype)
                update[: 10_000 * (3 - turn)] = 0
                results.append(digest(gradsum.push_pull(update, False, str(dtype))))
            gradsum.barrier()
    return results


@program
def sum_of_one_rank():
    """Sum a large tensor in a group that has one rank."""
    name = f"rank {gradsum.rank()}"
    results = []
    for dtype in FLOATS[:3]:
        gradsum.declare(f"{name} {dtype}", gradsum.Policy(ranks=(gradsum.rank(),)))
        results.append(
            digest(gradsum.push_pull(make_special_values(dtype), name=f"{name} {dtype}"))
        )
    gradsum.barrier()
    return results


@program
def compression_of_mostly_zeros():
    """Compress a gradient of which most rows are zero."""
    gradient = own(600, 100)
    gradient[100 + 50 * gradsum.rank() :] = 0
    return {
        form: digest(gradsum.push_pull(gradient, name=form, compression=form))
        for form in ("bf16", "fp16", "int8", "topk:0.05", "onebit")
    }


@program
def horovod_with_large_tensors():
    """Reduce, gather and broadcast large tensors through Horovod's interface."""
    values = own(LENGTH).bfloat16().float()
    values[: 8000 * (1 + hvd.rank())] = 0
    results = [
        hvd.allreduce(values, compression=hvd.Compression.fp16),
        hvd.allreduce(values, op=hvd.Sum, prescale_factor=0.5),
        hvd.allreduce(values, op=hvd.Max),
        *hvd.grouped_allreduce([values, values[9000:].half()]),
        hvd.allgather(values[100 * hvd.rank() :]),
        hvd.broadcast(values, 1),
    ]
    return [digest(result) for result in results]


def make_wide_model():
    model = fill(
        nn.Sequential(nn.Embedding(400, 32), nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 1))
    )
    with torch.no_grad():
        model[1].weight /= 8
        model[3].weight /= 8
    return model


def compute_wide_loss(model, step):
    ids = (torch.arange(6) * (7 + gradsum.rank()) + step) % 400
    return (model(ids) - make_values(step + gradsum.rank(), 6, 1)).square().mean()


@program
def uneven_data_with_an_embedding():
    """Train an embedding with dense gradients while one rank runs out of data."""
    model = make_wide_model()
    optimizer = gradsum.DistributedOptimizer(make_sgd(model), model=model)
    train(model, optimizer, range(2 + 2 * gradsum.rank()), compute_wide_loss)
    return [gradsum.join(), digest(flatten(model))]


@program
def local_steps_with_an_embedding():
    """Average the local steps of a model in which few rows change."""
    model = make_wide_model()
    optimizer = make_sgd(model)
    with gradsum.LocalSGD(model, optimizer, sync_every=2):
        train(model, optimizer, range(5), compute_wide_loss)
    return digest(flatten(model))


@program
def many_sparse_rows():
    """Sum sparse tensors whose rows overlap, and include zeros."""
    indices = torch.arange(300) * (2 + gradsum.rank())
    values = own(300, 64).bfloat16().float()
    values[50:200] = 0
    rows = torch.sparse_coo_tensor(indices[None], values, (100_000, 64))
    total = gradsum.push_pull(rows, name="rows", sparse_gradients=True).coalesce()
    return [digest(total.indices()), digest(total.values())]


@program
def wide_hosted_table():
    """Train a hosted table whose rows start as zeros."""
    table = gradsum.HostedEmbedding("wide", 300, 64, lr=0.5, partitions=2)
    table.load(torch.zeros(300, 64))
    optimizer = gradsum.DistributedOptimizer(make_sgd(table, momentum=0, lr=0.5), model=table)
    ids = torch.arange(100) * (2 + gradsum.rank())
    train(table, optimizer, range(2), lambda m, step: (m(ids) * own(100, 64, seed=step)).sum())
    return digest(table.fetch_weight())
