"""Gradients of collectives, Horovod's calls and process sets, and training after ``join()``."""

from __future__ import annotations

import copy
import io
import itertools
import time
import weakref
from types import SimpleNamespace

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


@scenario(long=True)
def an_unfinished_accumulation_does_not_count_as_a_step_in_join(stage):
    for late in (0, 1):  # either rank may be the last to call join()
        model = seeded(mlp, 0)
        inner = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
        optimizer = hvd.DistributedOptimizer(inner, backward_passes_per_step=2)
        for batches in (3 + stage.rank, 2):
            optimizer.zero_grad()
            for step in range(batches):
                square_loss(model, stage.rank, step).backward()
                if step % 2:
                    optimizer.step()
                    optimizer.zero_grad()
            if batches > 2:
                time.sleep(0.2 * (stage.rank == late))  # the order of the calls is the case
                equal(hvd.join(), 1)
        stage.same(*model.parameters())
        stage.again()


def _scaled_step(stage, model, optimizer, scaler, step):
    optimizer.zero_grad()
    scaler.scale(square_loss(model, stage.rank, step)).backward()
    scaler.step(optimizer)
    scaler.update()


@scenario(long=True)
def join_aligns_the_loss_scale_or_names_the_scaler(stage):
    for fewest in (1, 0):
        model, scaler = seeded(mlp, 0), torch.amp.GradScaler("cpu", growth_interval=3)
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05))
        for step in range(stage.mine(fewest, 4)):
            _scaled_step(stage, model, optimizer, scaler, step)
        hvd.join()
        if not fewest:
            raises(UsageError, lambda: hvd.allreduce(torch.ones(1)), "join() with a GradScaler")
            return
        for step in range(4):
            _scaled_step(stage, model, optimizer, scaler, step)
        stage.same(*model.parameters())
        equal(scaler.get_scale(), 2.0**18)
        stage.again()


@scenario(long=True)
def a_compression_that_was_chosen_during_join_holds_for_all_ranks(stage):
    if stage.rank:
        gradsum.push_pull(torch.ones(3), name="x", compression="auto")
    gradsum.join()
    mean = gradsum.push_pull(torch.full((3,), stage.rank + 1.0), name="x", compression="auto")
    equal(mean.tolist(), [1.5] * 3)


@scenario(long=True)
def a_call_that_is_pending_at_shutdown_still_sends_its_data(stage):
    given = torch.full((3,), stage.rank + 1.0)
    if stage.rank == 0:
        hvd.allreduce_async(given, name="metric")
        hvd.broadcast_async(given, 0, "flag")
        hvd.shutdown()
    else:
        time.sleep(0.3)  # being late is the case
        equal(hvd.allreduce(given, name="metric").tolist(), [1.5] * 3)
        equal(hvd.broadcast(given, 0, "flag").tolist(), [1.0] * 3)
    stage.again()


@scenario(long=True)
def horovods_calls_take_long_names_and_a_communicator_of_all_ranks(stage):
    given, name = torch.tensor([stage.rank + 1.0]), "é" * 120
    handles = [
        hvd.allreduce_async(given * i, name=f"{name}{i}") for i in stage.mine((1, 2), (2, 1))
    ]
    equal(sorted(hvd.synchronize(handle).item() for handle in handles), [1.5, 3.0])
    equal(hvd.allgather(given, name).tolist(), [1.0, 2.0])
    settings = stage.session.settings
    hvd.init(SimpleNamespace(Get_size=lambda: 2), settings=settings)
    subset = SimpleNamespace(Get_size=lambda: 1)
    raises(UsageError, lambda: hvd.init(subset, settings=settings), "is not supported")


@scenario(services=("plain", "keys elastic"), long=True)
def ranks_that_wait_in_join_keep_their_numbers(stage):
    model = seeded(mlp, 0)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05))
    state = hvd.elastic.TorchState(model, optimizer)
    state.sync()
    fence, step = stage.session.roster.fence, 0
    while stage.rank and stage.session.roster.fence == fence:  # until the gradients are packed
        assert step < 2000, "the plan did not change"
        optimizer.zero_grad()
        square_loss(model, stage.rank, step).backward()
        optimizer.step()
        state.commit()
        step += 1
    equal(hvd.join(), 1)
    equal((hvd.rank(), hvd.size()), (stage.rank, 2))


@scenario(ranks=(1,), services=("alone",), long=True)
@scenario(ranks=(3,), services=("plain", "keys relay"), long=True)
def horovods_calls_take_every_dtype_and_layout(stage):
    dtypes = (torch.float16, torch.bfloat16, torch.float64, torch.int8, torch.uint8, torch.int64)
    layouts = (lambda t: t, lambda t: t.T, lambda t: t[:, ::2], lambda t: t[:0], lambda t: t[1, 1])
    ranks, last = range(stage.size), stage.size - 1
    for dtype, layout in itertools.product(dtypes, layouts):

        def part(rank, dtype=dtype, layout=layout):
            return layout(((own(rank, 3, 4) * 2).abs() % 4).floor().to(dtype))

        rows = torch.stack([part(rank) for rank in ranks]).double()
        results = {hvd.Sum: rows.sum(0), hvd.Min: rows.amin(0), hvd.Max: rows.amax(0)}
        results |= {hvd.Product: rows.prod(0), hvd.Average: rows.mean(0)}
        for op, result in results.items():
            equal(hvd.allreduce(part(stage.rank), op=op), result.to(dtype), f"{op} {dtype}")
            target = part(stage.rank)
            hvd.synchronize(hvd.allreduce_async_(target, op=op, postscale_factor=2.0))
            equal(target, result.to(dtype) * 2, f"{op} {dtype} in place")
        doubled = hvd.grouped_allreduce([part(stage.rank)] * 2, op=hvd.Sum, prescale_factor=2.0)
        equal(torch.stack(doubled), torch.stack([2 * rows.sum(0).to(dtype)] * 2))
        whole = torch.cat([torch.atleast_1d(part(rank)) for rank in ranks])
        equal(hvd.allgather(part(stage.rank)), whole)
        target = part(stage.rank)
        hvd.broadcast_(target, last)
        equal(target, part(last))
    equal(hvd.grouped_allreduce([]), [])
    parameter = torch.nn.Parameter(own(stage.rank, 3))
    mean = torch.stack([own(rank, 3) for rank in ranks]).mean(0)
    close(hvd.allreduce_(parameter).detach(), mean)
    with torch.inference_mode():
        close(hvd.allreduce_(own(stage.rank, 3), prescale_factor=2.0), 2 * mean)
        handle = hvd.broadcast_async_(torch.tensor([stage.rank == last, False]), last)
    equal(hvd.synchronize(handle).tolist(), [True, False])


@scenario(ranks=(3,), long=True)
def gradients_of_horovods_calls_equal_those_of_one_process(stage):
    """Horovod's gradients are those of the sum of all ranks' losses, times a factor."""
    cases = (
        (lambda x: hvd.allgather(x[: stage.rank]), lambda xs, _: xs[[1, 2, 2], [0, 0, 1]], 1 / 3),
        (lambda x: hvd.broadcast(x.T, 1), lambda xs, _: xs[1].T, 1 / 3),
        (lambda x: hvd.allreduce(x, postscale_factor=3), lambda xs, _: xs.sum(0), 1),
        (hvd.reducescatter, lambda xs, rank: xs.mean(0).tensor_split(3)[rank], 3),
    )
    for call, alone, factor in cases:
        x = own(stage.rank, 4, 2).requires_grad_()
        xs = torch.stack([own(rank, 4, 2) for rank in range(3)]).requires_grad_()
        (call(x).square().sum() * (stage.rank + 1)).backward()
        sum(alone(xs, rank).square().sum() * (rank + 1) for rank in range(3)).backward()
        close(x.grad, xs.grad[stage.rank] * factor, 1e-4)


@scenario(long=True, limit=90.0)
def a_result_that_requires_grad_is_a_plain_tensor(stage):
    def loss(x):
        return (gradsum.push_pull(x * 2, name="x") * (stage.rank + 1) + x).sum()

    x = torch.nn.Parameter(own(stage.rank, 3))
    torch.compile(loss, backend="aot_eager")(x).backward()
    equal(x.grad, torch.full((3,), 4.0))
    mean = (own(0, 3) + own(1, 3)) / 2
    close(torch.nn.Parameter(gradsum.push_pull(x, name="x")).detach(), mean)
    close(gradsum.push_pull(x, name="x").numpy(), mean)
    result = hvd.grouped_allreduce([x])[0].unsqueeze_(0)
    close(result.numpy(), mean[None])
    freed = weakref.ref(result)
    del result
    assert freed() is None, "a reference cycle keeps the graph alive"


@scenario(ranks=(3,), services=("keys elastic",), long=True)
def join_returns_horovods_number_of_a_rank(stage):
    model = seeded(mlp, 0)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05))
    sampler = hvd.elastic.ElasticSampler(range(10), shuffle=False)
    state = hvd.elastic.TorchState(model, optimizer, sampler=sampler, steps=0)

    def step():
        optimizer.zero_grad()
        square_loss(model, stage.rank, state.steps).backward()
        optimizer.step()
        state.steps += 1

    @hvd.elastic.run
    def train(state):
        while stage.rank and hvd.size() == 3:  # until the others have noticed that rank 0 has left
            assert state.steps < 2000, "the ranks were not renumbered"
            step()
            state.commit()

    sampler.record_batch(0, 1)
    train(state)
    if stage.rank:
        steps, weight = state.steps, model[0].weight.detach().clone()
        step()
        sampler.record_batch(1, 1)
        state.restore()
        equal(model[0].weight.detach(), weight)
        equal((state.steps, list(sampler)), (steps, [[3, 5, 7, 9], [4, 6, 8, 3]][hvd.rank()]))
        if stage.rank == 2:
            step()
        equal((hvd.join(), hvd.rank()), (1, stage.rank - 1))
    stage.again()


@scenario(ranks=(3,), services=("keys",), long=True)
def compressed_and_delayed_steps_continue_after_join(stage):
    formats = ("fp16", "int8", "topk:0.1+ef", "randomk:0.1+ef", "int8+ef+nesterov:0.9")
    for options in (*({"compression": each} for each in formats), {"cross_barrier": True}):
        model = seeded(lambda: mlp(2048), 0)
        inner = torch.optim.Adam(model.parameters(), lr=0.001)
        optimizer = gradsum.DistributedOptimizer(inner, model=model, **options)
        for batches in ((0, 3, 1), (4, 0, 2), (2, 2, 2)):
            for step in range(batches[stage.rank]):
                optimizer.zero_grad()
                square_loss(model, stage.rank, step).backward()
                optimizer.step()
            if len(set(batches)) > 1:
                equal(gradsum.join(), batches.index(max(batches)))
        optimizer.flush()
        stage.same(*model.parameters())
        equal(int(optimizer.state[model[0].weight]["step"]), 9)
        stage.again()


def _train_with_schedule(stage, is_copied, **options):
    """Run two uneven epochs and an even one, with a rate that falls in every step."""
    model = seeded(mlp, 0)
    inner = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = gradsum.DistributedOptimizer(inner, model=model, **options)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 20)
    for batches in ((4, 2), (0, 3), (3, 3)):
        for step in range(batches[stage.rank]):
            optimizer.zero_grad()
            square_loss(model, stage.rank, step).backward()
            optimizer.step()
            scheduler.step()
        if len(set(batches)) > 1:
            last = gradsum.join()
            if is_copied:
                scheduler.load_state_dict(gradsum.broadcast_object(scheduler.state_dict(), last))
    optimizer.flush()
    stage.same(*model.parameters())
    equal(scheduler.get_last_lr(), [0.005])


@scenario()
def learning_rates_are_equal_after_join(stage):
    for options in ({}, {"cross_barrier": True}):
        for is_copied in (True, False):
            _train_with_schedule(stage, is_copied, **options)
            stage.again()


@scenario()
def gradients_of_scaled_extremes_and_products(stage):
    rows = torch.stack([own(rank, 5) for rank in range(2)])
    for op, reduce in ((hvd.Min, torch.amin), (hvd.Max, torch.amax), (hvd.Product, torch.prod)):
        x, alone = rows[stage.rank].clone().requires_grad_(), rows.clone().requires_grad_()
        result = hvd.allreduce(x, op=op, prescale_factor=-2.0, postscale_factor=0.25)
        (result * (stage.rank + 1)).sum().backward()
        (reduce(-2 * alone, 0) * 0.25 * 3).sum().backward()
        close(x.grad, alone.grad[stage.rank], 1e-5)


@scenario()
def horovods_sampler_divides_the_rest_of_an_epoch(stage):
    sampler = hvd.elastic.ElasticSampler(range(11), seed=3)
    for epoch in range(2):
        sampler.set_epoch(epoch)
        order = torch.randperm(11, generator=torch.Generator().manual_seed(3 + epoch)).tolist()
        equal(list(sampler), [*order, order[0]][stage.rank :: 2])
        sampler.record_batch(0, 2)
        sampler.reset()
        equal(list(sampler), [*order[4:], order[4]][stage.rank :: 2])
    sampler.record_batch(1, 4)
    sampler.reset()
    equal(list(sampler), [])
