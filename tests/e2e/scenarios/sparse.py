"""``sparse_gradients=True``: every front end equals one process that sees all ranks' batches."""

from __future__ import annotations

import contextlib
import math
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, Adagrad, SparseAdam

import gradsum
import gradsum.horovod as hvd
import gradsum.torch
from gradsum.errors import MismatchError, NonFinite, UsageError
from gradsum.worker.calls.row_sums import RowSums
from tests.e2e.scenarios.ddp import gloo
from tests.e2e.stage import Stage, close, equal, scenario
from tests.support.polling import until

ROWS, WIDTH = 5000, 8


def dice(*key: int) -> torch.Generator:
    return torch.Generator().manual_seed(hash(key) % 2**31)


class Tables(nn.Module):
    """An Embedding with a padding row, a small EmbeddingBag, and a dense layer."""

    def __init__(self, tied: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.words = nn.Embedding(ROWS, WIDTH, padding_idx=0, sparse=True)
        self.bags = nn.EmbeddingBag(50, WIDTH, sparse=True)
        self.head = nn.Linear(WIDTH, 1024)
        self.tied = tied

    def forward(self, rank: int, step: int, index: int = 0, idle: bool = True) -> torch.Tensor:
        """With ``idle``, ranks take turns to have an empty batch and to skip a table."""
        count = 0 if idle and (step % 4 == rank or step == 5) else 40 * (1 + rank + step)
        ids = (ROWS * torch.rand(count, generator=dice(rank, step, index)) ** 4).long()
        bags = torch.randint(50, (4, 3), generator=dice(step, rank, index))
        hidden = self.bags(bags).tanh().sum(0)
        if not idle or ((step + 1) % 4 != rank and step != 6):
            hidden = hidden + self.words(ids).sin().sum(0) / 8
        loss = self.head(hidden).square().mean()
        if self.tied and (rank + step) % 4 == 0:
            loss = loss + (self.words.weight @ hidden).tanh().mean()
        return loss


def make_optimizers(model: Tables, kind: type) -> list[torch.optim.Optimizer]:
    if kind is SGD:
        return [SGD(model.parameters(), lr=0.25)]
    options = {"eps": 1e-3, "lr": 0.05}  # a tiny eps would amplify rounding errors
    tables = kind([model.words.weight, model.bags.weight], **options)
    return [tables, SGD(model.head.parameters(), lr=0.25)]


def train_alone(ranks, kind, steps, passes=1, tied=False, max_norm=None, idle=True) -> Tables:
    """``ranks`` returns those that contribute to a step, and the divisor."""
    model = Tables(tied)
    optimizers = make_optimizers(model, kind)
    for step in steps:
        model.zero_grad()
        present, divisor = ranks(step)
        for rank in present:
            for index in range(passes):
                (model(rank, step, index, idle) / divisor).backward()
        if max_norm:
            grads = [p.grad for p in model.parameters() if p.grad is not None]
            norm = torch.cat([grad.to_dense().flatten() for grad in grads]).norm()
            for grad in grads:
                grad.mul_(min(1.0, max_norm / (float(norm) + 1e-6)))
        for optimizer in optimizers:
            optimizer.step()
    return model


def everybody(stage: Stage):
    return lambda step: (range(stage.size), stage.size)


def wrap(model: Tables, kind: type = SGD, **options) -> list:
    return [
        gradsum.DistributedOptimizer(each, model=model, sparse_gradients=True, **options)
        for each in make_optimizers(model, kind)
    ]


def compare(stage: Stage, model: nn.Module, alone: nn.Module, what: str = "") -> None:
    for (name, mine), expected in zip(model.named_parameters(), alone.parameters(), strict=True):
        close(mine, expected, 5e-6, f"{what} {name}")
    stage.same(*model.parameters())


SERVICES = ("relay", "relay shards", "keys", "slices of 64")


@scenario(ranks=(3,))
@scenario(ranks=(1,), services=("alone",), long=True)
@scenario(ranks=(3,), services=SERVICES, limit=60.0, long=True)
def sparse_optimizers_equal_one_process(stage: Stage) -> None:
    """With duplicate ids, padding, empty batches, and tables that some or all ranks skip."""
    for kind in (SGD, Adagrad, SparseAdam):
        model = Tables()
        optimizers = wrap(model, kind)
        for step in range(8):
            model.zero_grad(set_to_none=kind is not Adagrad)
            model(stage.rank, step).backward()
            for optimizer in optimizers:
                optimizer.step()
            assert model.bags.weight.grad.is_sparse and model.bags.weight.grad.is_coalesced()
            if kind is not Adagrad and stage.size > 1:
                equal(model.words.weight.grad is None, step == 6, "no rank has used the table")
        compare(stage, model, train_alone(everybody(stage), kind, range(8)), kind.__name__)


@scenario(ranks=(3,))
def sparse_gradients_accumulate_and_are_clipped(stage: Stage) -> None:
    for how in ("declared", "no_sync", "undeclared", "tied"):
        model, idle = Tables(tied=how == "tied"), how != "undeclared"
        (optimizer,) = wrap(model, backward_passes_per_step=1 + (how in ("declared", "tied")))
        for step in range(5):
            model(stage.rank, 9).backward()  # discarded
            optimizer.zero_grad()
            for index in range(2):
                held = how == "no_sync" and not index
                with optimizer.no_sync() if held else contextlib.nullcontext():
                    model(stage.rank, step, index, idle).backward()
            assert gradsum.clip_grad_norm_(model.parameters(), 0.1) > 0.1
            optimizer.step()
            optimizer.zero_grad()
        alone = train_alone(everybody(stage), SGD, range(5), 2, how == "tied", 0.1, idle)
        compare(stage, model, alone, how)


@scenario(ranks=(3,))
def an_overflow_in_one_row_skips_the_step_on_all_ranks(stage: Stage) -> None:
    model, scaler = Tables(), torch.amp.GradScaler("cpu", init_scale=256.0)
    (optimizer,) = wrap(model)
    for step in range(4):
        optimizer.zero_grad()
        loss = model(stage.rank, step)
        if (stage.rank, step) == (1, 2):
            loss = loss + model.words(torch.tensor([ROWS - 1])).sum() * math.inf
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
    equal(scaler.get_scale(), 128.0)
    compare(stage, model, train_alone(everybody(stage), SGD, (0, 1, 3)))


@scenario(ranks=(3,))
@scenario(ranks=(3,), services=("relay",), long=True)
def sparse_gradients_after_a_rank_has_joined(stage: Stage) -> None:
    model = Tables()
    (optimizer,) = wrap(model)
    ends = (2, 8, 4)
    for step in range(ends[stage.rank]):
        optimizer.zero_grad()
        model(stage.rank, step).backward()
        optimizer.step()
    gradsum.join()
    alone = train_alone(lambda step: ([r for r in range(3) if step < ends[r]], 3), SGD, range(8))
    compare(stage, model, alone)


@scenario(ranks=(3,))
@scenario(ranks=(3,), services=("relay", "keys"), long=True)
def sparse_gradients_with_attach(stage: Stage) -> None:
    with gloo(stage):
        for kind in (SGD, SparseAdam):
            model = Tables()
            ddp = gradsum.torch.attach(DistributedDataParallel(model), sparse_gradients=True)
            optimizers = make_optimizers(model, kind)
            before = stage.counters()["pushed_plain"]
            for step in range(4):
                model.zero_grad()
                with ddp.no_sync():
                    ddp(stage.rank, step, 0, False).backward()
                ddp(stage.rank, step, 1, False).backward()
                gradsum.clip_grad_norm_(model.parameters(), 0.1)
                for optimizer in optimizers:
                    optimizer.step()
            assert stage.counters()["pushed_plain"] - before < 4 * model.words.weight.nbytes
            alone = train_alone(everybody(stage), kind, range(4), 2, max_norm=0.1, idle=False)
            compare(stage, model, alone, kind.__name__)


@scenario(ranks=(2,), long=True)
def rows_that_are_not_finite_with_attach_and_nan_guard(stage: Stage) -> None:
    model, scaler = Tables(), torch.amp.GradScaler("cpu", init_scale=256.0)
    with gloo(stage):
        ddp = gradsum.torch.attach(DistributedDataParallel(model), sparse_gradients=True)
        optimizer = SGD(model.parameters(), lr=0.25)
        for step in range(4):
            optimizer.zero_grad()
            factor = math.inf if (stage.rank, step) == (1, 2) else 1.0
            with model.words.weight.register_hook(lambda grad, factor=factor: grad * factor):
                scaler.scale(ddp(stage.rank, step, 0, False)).backward()
            scaler.step(optimizer)
            scaler.update()
    compare(stage, model, train_alone(everybody(stage), SGD, (0, 1, 3), idle=False))
    stage.again(nan_guard=True)
    model = Tables()
    (optimizer,) = wrap(model)
    model(stage.rank, 0, 0, False).backward()
    optimizer.step()
    assert model.words.weight.grad.is_sparse
    with pytest.raises(NonFinite, match="words.weight"):
        (model.words(torch.tensor([1])).sum() * math.inf).backward()
        optimizer.step()


@scenario(ranks=(3,), long=True)
def sparse_gradients_under_the_join_of_ddp(stage: Stage) -> None:
    ends, model = (2, 5, 3), Tables()
    with gloo(stage):
        ddp = gradsum.torch.attach(DistributedDataParallel(model), sparse_gradients=True)
        optimizer = SGD(model.parameters(), lr=0.25)
        with ddp.join():
            for step in range(ends[stage.rank]):
                optimizer.zero_grad()
                ddp(stage.rank, step, 0, False).backward()
                optimizer.step()
    present = lambda step: ([r for r in range(3) if step < ends[r]], 3)  # noqa: E731
    compare(stage, model, train_alone(present, SGD, range(5), idle=False))


@scenario(ranks=(2,), long=True)
def compression_leaves_sparse_tables_exact(stage: Stage) -> None:
    with gloo(stage):
        for compression in ("bf16", "int8", "topk:0.01+ef"):
            for attached in (False, True):
                model = forward = Tables()
                if attached:
                    forward = DistributedDataParallel(model)
                    gradsum.torch.attach(forward, compression, sparse_gradients=True)
                    optimizer = SGD(model.parameters(), lr=0.25)
                else:
                    (optimizer,) = wrap(model, compression=compression)
                for step in range(3):
                    alone = Tables()
                    alone.load_state_dict(model.state_dict())
                    (sum(alone(rank, step, 0, False) for rank in range(2)) / 2).backward()
                    optimizer.zero_grad()
                    forward(stage.rank, step, 0, False).backward()
                    optimizer.step()
                    close(model.words.weight.grad.to_dense(), alone.words.weight.grad.to_dense())
                    assert not torch.allclose(model.head.weight.grad, alone.head.weight.grad)
                stage.same(*model.parameters())


@scenario(ranks=(2,), long=True)
def tables_use_the_service_while_gloo_sums_the_rest(stage: Stage) -> None:
    """Bitwise equal to one process that coalesces each rank's gradient, and to dense sums."""
    model, dense, alone = Tables(), Tables(), Tables()
    tables = SGD([model.words.weight, model.bags.weight], lr=1 / 16)
    gradsum.DistributedOptimizer(tables, model=model, sparse_gradients=True)
    as_dense = gradsum.DistributedOptimizer(SGD(dense.parameters(), lr=1 / 16), model=dense)
    optimizers = [tables, SGD(model.head.parameters(), lr=1 / 16), as_dense]
    with gloo(stage):
        for step in range(200):
            for each in (model, dense):
                each.zero_grad()
                each(stage.rank, step % 20, 0, False).backward()
            for parameter in model.head.parameters():
                dist.all_reduce(parameter.grad.div_(2))
            for optimizer in optimizers:
                optimizer.step()
            own = list(alone.parameters())
            grads = [torch.autograd.grad(alone(r, step % 20, 0, False), own) for r in range(2)]
            for parameter, *pair in zip(own, *grads, strict=True):
                first, second = (g.coalesce().to_dense() if g.is_sparse else g for g in pair)
                parameter.data -= (first + second) / 2 / 16
    for mine, other, expected in zip(*(m.parameters() for m in (model, dense, alone)), strict=True):
        equal(mine, expected)
        equal(other, expected)


def make_rows(rank: int, count: int, shape: tuple[int, ...], dtype=torch.float32) -> torch.Tensor:
    ids = torch.randint(shape[0], (1, count), generator=dice(rank, count))
    values = torch.randint(-4, 5, (count, *shape[1:]), generator=dice(count, rank))
    return torch.sparse_coo_tensor(ids, values.to(dtype), shape, check_invariants=True)


def add_rows(stage: Stage, make) -> torch.Tensor:
    parts = [make(rank) for rank in range(stage.size)]
    return sum(parts[1:], parts[0]).coalesce()


def equal_rows(found: torch.Tensor, expected: torch.Tensor) -> None:
    equal(found.shape, expected.shape)
    equal(found.indices(), expected.indices())
    equal(found.values(), expected.values())


sparse_sum = partial(gradsum.push_pull, average=False, sparse_gradients=True)


@scenario(ranks=(3,))
@scenario(ranks=(1,), services=("alone",), long=True)
@scenario(ranks=(3,), services=("relay", "keys"), long=True)
def push_pull_of_rows_at_every_density(stage: Stage) -> None:
    kinds = [((4000, 64), torch.float32), ((2**33, 3), torch.bfloat16), ((900,), torch.int64)]
    for shape, dtype in [*kinds, ((3000, 2, 3), torch.complex64)]:
        for count in (0, 1, 30, 1100, 9000):
            make = partial(make_rows, count=count, shape=shape, dtype=dtype)
            equal_rows(sparse_sum(make(stage.rank), name=str(shape)), add_rows(stage, make))


@scenario(ranks=(3,))
def sparse_push_pull_in_all_its_forms(stage: Stage) -> None:
    makes = [partial(make_rows, count=count, shape=(9000, 4)) for count in (10, 700, 90)]
    expected = [add_rows(stage, make) for make in makes]
    given = [make(stage.rank) for make in makes]
    handles = [
        gradsum.push_pull_async(tensor, False, name, sparse_gradients=True)
        for tensor, name in zip(given, "aab", strict=True)
    ]
    if stage.rank == 0:  # the sums must complete although this rank does not wait for them
        stage.meet()
    for index in stage.mine((0, 1, 2), (2, 1, 0), (1, 2, 0)):
        equal_rows(gradsum.synchronize(handles[index]), expected[index])
    if stage.rank:
        stage.meet()
    mean = hvd.sparse_allreduce_async(given[0], "mean", hvd.Average)()
    equal_rows(mean, expected[0] / 3)
    mixed = [given[0], given[1] if stage.rank else given[1].to_dense(), torch.tensor(2.0)]
    found = sparse_sum(mixed, name="list")
    equal_rows(found[0], expected[0])
    equal(found[1], expected[1].to_dense())
    equal(found[2], torch.tensor(6.0))
    handle = gradsum.push_pull_async_inplace(mixed, False, "list", sparse_gradients=True)
    until(lambda: gradsum.poll(handle), what="the sum in place")
    equal_rows(mixed[0], expected[0])
    equal(mixed[1].to_dense(), expected[1].to_dense())
    ids, values = torch.tensor([[7, 2, 7]]), torch.ones(3, 4)
    wrong = torch.sparse_coo_tensor(ids, values, (9000, 4), is_coalesced=True)
    equal(sparse_sum(wrong, name="a").values()[:, 0].tolist(), [3.0, 6.0])


@scenario(ranks=(2,), services=("keys",), long=True)
def sparse_sums_cost_the_lesser_of_rows_and_dense(stage: Stage) -> None:
    rows, width = 40_000, 64
    for share in (0.01, 0.03, 0.1, 0.3, 0.5, 0.7, 0.9, 0.97, 1.0):
        ids = [torch.randperm(rows, generator=dice(r))[: int(share * rows)] for r in range(2)]
        values = torch.ones(len(ids[0]), width)
        before = stage.counters()["pulled_plain"]
        sparse_sum(torch.sparse_coo_tensor(ids[stage.rank][None], values, (rows, width)), name="t")
        as_rows = len(torch.cat(ids).unique()) * (4 * width + 4)
        pulled = stage.counters()["pulled_plain"] - before
        assert pulled <= 1.02 * min(as_rows, rows * 4 * width), (share, pulled, as_rows)


@scenario(ranks=(2,), long=True)
def steady_sparse_sums_need_no_coordinator(stage: Stage) -> None:
    session = stage.session
    for repeated in (False, True):
        sender = session._gathers._requests
        with mock.patch.object(sender, "send", wraps=sender.send) as requests:
            for count in range(1000, 1400, 10):
                sparse_sum(make_rows(stage.rank, count, (10**7, 16)), name="table")
        assert requests.call_count <= (0 if repeated else 30), requests.call_count


@scenario(ranks=(2,))
def sparse_gradients_refuse_by_name(stage: Stage) -> None:
    model, rows = Tables(), make_rows(0, 3, (9, 2))
    for text, options in {
        "cross_barrier": {"cross_barrier": True},
        "slack=2": {"slack": 2},
        "window=3": {"window": 3},
    }.items():
        with pytest.raises(UsageError, match=f"sparse_gradients=True does not support .*{text}"):
            wrap(model, **options)
    with pytest.raises(UsageError, match="model="):
        gradsum.DistributedOptimizer(SGD(model.parameters()), sparse_gradients=True)
    with pytest.raises(UsageError, match="Adam does not accept .* 'words.weight'"):
        wrap(model, torch.optim.Adam)
    with pytest.raises(UsageError, match="compression"):
        sparse_sum(rows, name="t", compression="int8")
    gradsum.declare("pair", gradsum.Policy(ranks=(0, 1)))
    with pytest.raises(UsageError, match="policy"):
        sparse_sum(rows, name="pair")
    with pytest.raises(TypeError, match=r"to_sparse\(1\)"):
        sparse_sum(torch.eye(3).to_sparse(), name="t")
    for index in (-1, 9):
        bad = torch.sparse_coo_tensor([[index]], torch.ones(1, 2), (9, 2), check_invariants=False)
        with pytest.raises(UsageError, match=f"'t' on rank {stage.rank} has the row index {index}"):
            sparse_sum(bad, name="t")
    sparse_sum(rows, name="t")
    with pytest.raises(MismatchError, match="t/shape"):
        sparse_sum(make_rows(0, 3, (10, 2)), name="t")
    handle = gradsum.push_pull_async(rows, name="t", sparse_gradients=True)
    rows.mul_(2)
    with pytest.raises(UsageError, match="'t' was modified"):
        gradsum.synchronize(handle)


@scenario(ranks=(2,), fails_job=True, long=True)
def ranks_that_disagree_on_the_shape_of_a_table(stage: Stage) -> None:
    with pytest.raises(MismatchError, match="table/shape"):
        sparse_sum(make_rows(stage.rank, 3, (9 + stage.rank, 2)), name="table")


@scenario(ranks=(2,), long=True)
def a_large_table_without_the_option_gets_one_hint(stage: Stage) -> None:
    table = nn.Embedding(70_000, 64, sparse=True)
    optimizer = gradsum.DistributedOptimizer(SGD(table.parameters()), model=table)
    with stage.listening():
        for step in range(3):
            optimizer.zero_grad()
            table(torch.tensor([step, stage.rank])).sum().backward()
            optimizer.step()
            assert not table.weight.grad.is_sparse
    equal(["sparse_gradients=True" in text for text in stage.notices], stage.mine([True], []))


@scenario(ranks=(3,), services=("keys elastic", "keys relay elastic"), limit=60.0, long=True)
def a_rank_is_lost_between_the_indices_and_the_values(stage: Stage) -> None:
    """Its rows are in the union but stay zero. A new rank then takes part in all stages."""
    start_parts, lost = RowSums._start_parts, 3

    def abort_before_values(self, kind, *args):
        if kind == "rows":
            stage.session.abort("lost on purpose")
        return start_parts(self, kind, *args)

    def train(victim: bool):
        table = nn.Embedding.from_pretrained(torch.zeros(ROWS, 16), freeze=False, sparse=True)
        optimizer = SGD(table.parameters(), lr=1.0)
        gradsum.DistributedOptimizer(optimizer, model=table, sparse_gradients=True)
        state = gradsum.State(model=table, optimizer=optimizer, rejoined=None)
        for step in state.steps(5000):
            if step > lost + 1 and gradsum.size() == 3 and state.rejoined is None:
                state.rejoined = step
            if state.rejoined is not None and step == state.rejoined + 6:
                return table.weight, state.rejoined
            with contextlib.ExitStack() as stack:
                if victim and step == lost:
                    stack.enter_context(
                        mock.patch.object(RowSums, "_start_parts", abort_before_values)
                    )
                table.weight.grad = gradient(stage.rank, step)
                optimizer.step()
            if step == lost and not victim:
                until(lambda: gradsum.size() == 2, 30.0, "the loss is known")
                stage.meet()
        raise TimeoutError("the new rank has not joined")

    def gradient(rank: int, step: int) -> torch.Tensor:
        return make_rows(rank, 50 + 70 * (step % 5), (ROWS, 16)) * 6

    if stage.rank == 1:
        job = stage.session.settings.job
        with pytest.raises(gradsum.GradsumError):
            train(victim=True)
        gradsum.shutdown()
        stage.meet()
        stage.enter(job=job)
    weight, rejoined = train(victim=False)
    expected = torch.zeros(ROWS, 16)
    for step in range(rejoined + 6):
        ranks = (0, 2) if lost <= step < rejoined else (0, 1, 2)
        expected -= sum(gradient(rank, step).to_dense() for rank in ranks) / len(ranks)
    equal(weight, expected)
