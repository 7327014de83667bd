"""Gradients of collectives, Horovod's calls and process sets, and training after ``join()``."""

from __future__ import annotations

import copy
import io

import numpy as np
import torch

import gradsum
import gradsum.horovod as hvd
from gradsum.errors import MismatchError, UsageError
from tests.e2e.models import mlp, seeded, square_loss
from tests.e2e.scenarios.api_semantics import raises
from tests.e2e.stage import close, equal, scenario

OTHERS = ("keys", "relay")


def own(rank, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(rank))


@scenario(ranks=(2, 3))
def push_pull_is_differentiable(stage):
    weights = sum(range(1, stage.size + 1))
    for average in (True, False, True):  # a repeated call takes the fast path
        x = own(stage.rank, 3).requires_grad_()
        (gradsum.push_pull(x * 2, average, "x") * (stage.rank + 1)).sum().backward()
        close(x.grad, torch.full((3,), 2 * weights / (stage.size if average else 1)))
    for call in (
        lambda given: gradsum.push_pull(given, False, "list"),
        lambda given: hvd.grouped_allreduce(given, op=hvd.Sum),
    ):
        x, y = own(stage.rank, 3).requires_grad_(), own(stage.rank, 2).requires_grad_()
        first, count, second = call([x, torch.tensor(stage.rank + 1), y])
        (first.mul_(stage.rank + 1).sum() + 5 * second[0]).backward()
        equal(count.item(), weights)
        equal(x.grad, torch.full((3,), float(weights)))
        equal(y.grad, torch.tensor([5.0 * stage.size, 0.0]))
    mean = gradsum.push_pull(torch.tensor(stage.rank + 1.0, requires_grad=True), name="loss")
    file = io.BytesIO()
    torch.save(mean, file)
    file.seek(0)
    saved = torch.load(file, weights_only=True)
    for logged in (mean.cpu().numpy(), np.asarray(mean), copy.deepcopy(mean), saved, f"{mean:.1f}"):
        equal(float(logged), weights / stage.size)


@scenario(ranks=(3,), services=("plain", *OTHERS), long=True)
def horovods_other_collectives(stage):
    rank, rows = stage.rank, torch.stack([own(r, 4, 2) for r in range(3)])
    for op, reduce in ((hvd.Min, torch.amin), (hvd.Max, torch.amax), (hvd.Product, torch.prod)):
        x, alone = rows[rank].clone().requires_grad_(), rows.clone().requires_grad_()
        result = hvd.allreduce(x, op=op)
        equal(result.detach(), reduce(rows, 0))
        (result * (rank + 1)).sum().backward()
        (reduce(alone, 0) * 6).sum().backward()
        close(x.grad, alone.grad[rank], 1e-5)
    mine = (slice(0, 2), slice(2, 3), slice(3, 4))[rank]
    close(hvd.reducescatter(rows[rank], op=hvd.Sum), rows.sum(0)[mine])
    splits = [[1, 0, 3], [2, 1, 1], [0, 0, 2]]
    x = rows[rank].clone().requires_grad_()
    got, counts = hvd.alltoall(x, splits[rank])
    sent = [rows[r, : sum(splits[r])].split(splits[r])[rank] for r in range(3)]
    equal(got.detach(), torch.cat(sent))
    equal(counts.tolist(), [each[rank] for each in splits])
    (got * (rank + 1)).sum().backward()
    equal(x.grad[:, 0].tolist(), [[1.0, 3, 3, 3], [1.0, 1, 2, 3], [3.0, 3, 0, 0]][rank])
    low = torch.iinfo(torch.int64).min
    numbers = torch.tensor([[-3, 7, low, -6], [0, 0, low, -6], [-1, 1, low, 3]])
    equal(hvd.allreduce(numbers[rank]).tolist(), [-1, 2, low, -3])
    scaled = numbers[rank, :2].clone()
    hvd.allreduce_(scaled, op=hvd.Sum, prescale_factor=0.5, postscale_factor=1.5)
    equal(scaled.tolist(), [-1, 4])
    pair = [rows[rank].clone(), rows[rank, 0].clone()]
    hvd.grouped_allreduce_(pair, op=hvd.Sum, postscale_factor=2.0)
    close(pair[1], 2 * rows.sum(0)[0], 1e-5)
    names = "abc"[rank:] + "abc"[:rank]
    handles = {n: hvd.allgather_async(torch.full((rank,), ord(n) + rank), n) for n in names}
    for name, handle in handles.items():
        equal(hvd.synchronize(handle).tolist(), [ord(name) + r for r in (1, 2, 2)])
    ends = hvd.add_process_set([0, 2])
    if ends.included():
        close(hvd.allreduce(rows[rank], process_set=ends), rows[::2].mean(0))
        equal(hvd.allgather(rows[rank], process_set=ends), rows[::2].flatten(0, 1))
        equal(hvd.broadcast(rows[rank], 2, process_set=ends), rows[2])
        equal(hvd.allgather_object(rank, process_set=ends), [0, 2])
        hvd.barrier(ends)
    else:
        raises(UsageError, lambda: hvd.allreduce(rows[rank], process_set=ends), "not a member")
    close(hvd.allreduce(rows[rank]), rows.mean(0))


@scenario()
def horovods_mismatches_raise_on_all_ranks_whatever_came_before(stage):
    for name in (None, "named"):
        for size in (2, 3):
            given = torch.full((size,), stage.rank + 1.0)
            equal(hvd.allreduce(given, name=name).tolist(), [1.5] * size)
        odd, op = torch.ones(2 + stage.rank), stage.mine(hvd.Sum, hvd.Average)
        sides = ("float32[2]", "float32[3]")
        raises(MismatchError, lambda: hvd.allreduce(odd, name=name), *sides)  # noqa: B023
        raises(RuntimeError, lambda: hvd.allreduce(given, name=name, op=op), "Sum")  # noqa: B023
        equal(hvd.allreduce(given * 2, name=name).tolist(), [3.0] * 3)


def _epochs_with_join(stage):
    """Each rank has the most batches in one epoch, and none in another."""
    model, alone = seeded(mlp, 0), seeded(mlp, 0)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9), model.named_parameters()
    )
    plain = torch.optim.SGD(alone.parameters(), lr=0.05, momentum=0.9)
    for epoch in range(stage.size + 1):
        batches = [6 * ((rank + epoch) % stage.size) for rank in range(stage.size)]
        for step in range(max(batches)):
            active = [rank for rank in range(stage.size) if step < batches[rank]]
            plain.zero_grad()
            for rank in active:
                (square_loss(alone, rank, step) / stage.size).backward()
            plain.step()
            if stage.rank in active:
                optimizer.zero_grad()
                square_loss(model, stage.rank, step).backward()
                optimizer.step()
                equal(hvd.allreduce(torch.tensor(1), op=hvd.Sum).item(), len(active))
                equal(gradsum.push_pull(torch.ones(1), False, "active").item(), len(active))
                gradsum.barrier()
        equal(hvd.join(), batches.index(max(batches)))
        for p, q in zip(model.parameters(), alone.parameters(), strict=True):
            close(p, q, 1e-5)
        stage.same(*model.parameters())
        equal(hvd.allgather_object(stage.rank), list(range(stage.size)))
        equal(gradsum.push_pull(torch.ones(1), False, "active").item(), stage.size)


@scenario()
def training_continues_after_join(stage):
    _epochs_with_join(stage)


@scenario(ranks=(3,), services=("plain", *OTHERS), long=True)
def training_continues_after_join_on_every_service(stage):
    _epochs_with_join(stage)


@scenario(long=True)
def features_that_cannot_continue_after_join_are_named(stage):
    gradsum.push_pull(torch.ones(2, 2), name="rows", sparse_gradients=True)
    if stage.rank:
        raises(UsageError, lambda: hvd.allgather(torch.ones(1)), "1 of 2 have called join()")
    gradsum.join()
    raises(UsageError, lambda: hvd.allreduce(torch.ones(1)), "join() with sparse_gradients")
    equal(hvd.allgather(torch.tensor(stage.rank)).tolist(), [0, 1])
    equal(hvd.broadcast(torch.tensor(stage.rank), 1).item(), 1)
