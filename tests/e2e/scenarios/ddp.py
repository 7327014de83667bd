"""Stock DistributedDataParallel models whose gradients the service sums: ``gradsum.torch.attach``.

The process group is Gloo; what trains with it alone is what must come out.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import FileStore
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SparseAdam

import gradsum
import gradsum.torch
from gradsum.errors import UsageError
from tests.e2e.models import batch, mlp, seeded, square_loss, train, train_alone, weights
from tests.e2e.scenarios.api_semantics import equal_models
from tests.e2e.scenarios.backend import group
from tests.e2e.scenarios.training import FEW, STEPS, Digits, _cnn
from tests.e2e.stage import Stage, close, equal, scenario
from tests.support.process_groups import process_group

SMALL = 0.002
"""MiB of a bucket: several for a small model."""


@contextlib.contextmanager
def gloo(stage: Stage) -> Iterator[None]:
    """A process group of the scenario's ranks."""
    stage.meet()
    store = FileStore(str(stage.folder / f"store {stage.name}"), stage.size)
    with process_group("gloo", store, stage.rank, stage.size):
        yield


def wrapped(model: nn.Module, **how: Any) -> DistributedDataParallel:
    """A model over the service, in several buckets."""
    ddp = DistributedDataParallel(model, bucket_cap_mb=SMALL, **how)
    return gradsum.torch.attach(ddp)


@scenario(ranks=(2, 3), limit=60.0)
@scenario(ranks=(2, 3), services=("slices of 64",), limit=60.0, long=True)
@scenario(ranks=(3,), services=("relay",), limit=60.0)
def ddp_equals_the_single_process(stage: Stage) -> None:
    digits = Digits()
    steps = range(STEPS if "64" not in stage.name else FEW)
    model, alone = seeded(_cnn, stage.rank), seeded(_cnn, 0)
    with gloo(stage):
        ddp = wrapped(model)
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
        for step in steps:
            optimizer.zero_grad()
            digits.loss(ddp, stage.rank, step).backward()
            optimizer.step()
    plain = torch.optim.SGD(alone.parameters(), lr=0.1, momentum=0.9)
    train_alone(alone, plain, digits.loss, stage.size, steps)
    for (name, p), (_, q) in zip(weights(model), weights(alone), strict=True):
        if stage.size == 2:
            equal(p, q, name)
        else:
            close(p, q, 1e-5, name)
    stage.same(*model.parameters())
    assert stage.pushes() >= 2 * len(steps), "the service summed nothing"


class Branches(nn.Module):
    """Uses one of two layers, and one of three never."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(4, 3)
        self.left = nn.Linear(3, 2)
        self.right = nn.Linear(3, 2)
        self.never = nn.Linear(3, 2)
        self.norm = nn.BatchNorm1d(2)

    def forward(self, x: torch.Tensor, left: bool) -> torch.Tensor:
        hidden = torch.tanh(self.first(x))
        out: torch.Tensor = self.norm((self.left if left else self.right)(hidden))
        return out


def _like_gloo(stage: Stage, make: Any, exercise: Any, **how: Any) -> None:
    """``exercise(ddp, optimizer)`` must do to a model over the service what it does over Gloo."""
    with gloo(stage):
        ours, theirs = seeded(make, stage.rank), seeded(make, stage.rank)
        for model, attach in ((theirs, False), (ours, True)):
            ddp = DistributedDataParallel(model, bucket_cap_mb=SMALL, **how)
            if attach:
                gradsum.torch.attach(ddp)
            exercise(ddp, torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9))
    for (name, p), (_, q) in zip(
        ours.state_dict().items(), theirs.state_dict().items(), strict=True
    ):
        close(p, q, 1e-6, name)
    stage.same(*ours.parameters())


@scenario(ranks=(2, 3))
def ddp_unused_parameters_and_buffers(stage: Stage) -> None:
    def exercise(ddp: DistributedDataParallel, optimizer: torch.optim.Optimizer) -> None:
        for step in range(6):
            optimizer.zero_grad()
            left = step > 2 or stage.rank == 0  # other ranks use other branches; later all the same
            ddp(batch(stage.rank, step), left).square().mean().backward()
            optimizer.step()
            assert ddp.module.never.weight.grad is None

    _like_gloo(stage, Branches, exercise, find_unused_parameters=True)


@scenario()
def ddp_accumulation_without_sync(stage: Stage) -> None:
    def exercise(ddp: DistributedDataParallel, optimizer: torch.optim.Optimizer) -> None:
        for step in range(4):
            optimizer.zero_grad()
            with ddp.no_sync():
                for part in range(2):
                    ddp(batch(stage.rank, 10 * step + part)).square().mean().backward()
            ddp(batch(stage.rank, 10 * step + 9)).square().mean().backward()
            optimizer.step()

    before = stage.pushes()
    _like_gloo(stage, mlp, exercise)
    pushed = stage.pushes() - before
    assert pushed <= 4 * 4, f"{pushed} pushes: gradients travelled inside no_sync"


@scenario()
def ddp_static_graph_and_bucket_views(stage: Stage) -> None:
    def exercise(ddp: DistributedDataParallel, optimizer: torch.optim.Optimizer) -> None:
        for step in range(4):
            optimizer.zero_grad(set_to_none=step % 2 == 0)
            out = ddp(batch(stage.rank, step))
            out.square().mean().backward()
            optimizer.step()

    _like_gloo(stage, mlp, exercise, static_graph=True, gradient_as_bucket_view=True)


@scenario(ranks=(2, 3))
def ddp_join_with_uneven_batches(stage: Stage) -> None:
    def exercise(ddp: DistributedDataParallel, optimizer: torch.optim.Optimizer) -> None:
        with ddp.join():
            for step in range(3 + 2 * stage.rank):
                optimizer.zero_grad()
                ddp(batch(stage.rank, step)).square().mean().backward()
                optimizer.step()

    _like_gloo(stage, mlp, exercise)


@scenario()
def ddp_ranks_agree_about_skipping(stage: Stage) -> None:
    """An infinity on one rank: both skip the step and halve the scale."""
    with gloo(stage):
        model = nn.Linear(1, 1, bias=False)
        with torch.no_grad():
            model.weight.fill_(1.0)
        ddp = wrapped(model)
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        for inputs, weight, scale in (((2.0, float("inf")), 1.0, 2.0), ((2.0, 4.0), 0.7, 2.0)):
            optimizer.zero_grad()
            scaler.scale(ddp(torch.tensor([[stage.mine(*inputs)]])).sum()).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(ddp.parameters(), 100.0)
            scaler.step(optimizer)
            scaler.update()
            close(model.weight.item(), weight)
            equal(scaler.get_scale(), scale)


@scenario()
def ddp_bf16_on_the_wire_and_two_models(stage: Stage) -> None:
    """The same bits on both ranks, near what whole gradients give; two models keep apart."""
    with gloo(stage):
        models = [seeded(mlp, 1), seeded(mlp, 1)]
        ddps = [DistributedDataParallel(model) for model in models]
        gradsum.torch.attach(ddps[0], gradsum.Compression.bf16)
        gradsum.torch.attach(ddps[1])
        for ddp in ddps:
            ddp(batch(stage.rank, 0)).square().mean().backward()
    for p, q in zip(models[0].parameters(), models[1].parameters(), strict=True):
        assert p.grad is not None and q.grad is not None
        close(p.grad, q.grad, 0.02)
        assert not torch.equal(p.grad, q.grad), "nothing was cast"
    stage.same(*(p.grad for p in models[0].parameters() if p.grad is not None))


@scenario()
def ddp_is_wrapped_again_for_late_parameters(stage: Stage) -> None:
    """By the backend and by the hook; torch asks for a new wrapper when parameters thaw."""
    for backend in ("gradsum", "gloo"):
        model, alone = seeded(mlp), seeded(mlp)
        optimizer, plain = (torch.optim.SGD(m[2].parameters(), lr=0.1) for m in (model, alone))
        with group(stage, backend):
            before = stage.pushes()
            for steps, frozen in ((range(3), True), (range(3, 6), False)):
                for m, o in ((model, optimizer), (alone, plain)):
                    m[0].requires_grad_(not frozen)
                    if not frozen:
                        o.add_param_group({"params": list(m[0].parameters())})
                ddp = DistributedDataParallel(model, bucket_cap_mb=0.0001)
                if backend == "gloo":
                    gradsum.torch.attach(ddp)
                train(ddp, optimizer, square_loss, stage.rank, steps)
                train_alone(alone, plain, square_loss, stage.size, steps)
                equal_models(model, alone, 0.0 if backend == "gloo" else 1e-6)
            stage.same(*model.parameters())
            assert stage.pushes() - before >= 6, "the service summed nothing"


@scenario()
def ddp_under_compile(stage: Stage) -> None:
    for backend in ("gradsum", "gloo"):
        torch.compiler.reset()
        model, alone = seeded(mlp), seeded(mlp)
        with group(stage, backend):
            ddp = DistributedDataParallel(model)
            if backend == "gloo":
                gradsum.torch.attach(ddp)
            compiled: Any = torch.compile(ddp, backend="eager")
            train(
                compiled,
                torch.optim.SGD(model.parameters(), lr=0.1),
                square_loss,
                stage.rank,
                range(4),
            )
        train_alone(alone, torch.optim.SGD(alone.parameters(), lr=0.1), square_loss, 2, range(4))
        equal_models(model, alone, 1e-6)
        stage.same(*model.parameters())


def _touched(table: nn.Module, rank: int, step: int) -> torch.Tensor:
    loss: torch.Tensor = table(torch.tensor([[1, 1, 3], [step % 5]][rank])).sum()
    return loss


@scenario()
def sparse_gradients_under_ddp(stage: Stage) -> None:
    """Duplicate rows are added; what torch gave sparse it gets back sparse, as SparseAdam asks."""
    for backend in ("gradsum", "gloo"):
        with group(stage, backend):
            for kind in (torch.optim.SGD, SparseAdam):
                table, alone = (seeded(lambda: nn.Embedding(5, 2, sparse=True)) for _ in range(2))
                ddp = DistributedDataParallel(table)
                if backend == "gloo":
                    gradsum.torch.attach(ddp)
                train(ddp, kind(table.parameters(), lr=0.5), _touched, stage.rank, range(4))
                train_alone(alone, kind(alone.parameters(), lr=0.5), _touched, 2, range(4))
                close(table.weight, alone.weight, what=f"{backend}, {kind.__name__}")
                stage.same(table.weight)


KEPT: list[DistributedDataParallel] = []
"""torch's join leaves a call under way when it ends by an error; a Gloo group that is freed then
waits with Python's lock held for its thread, which waits for the lock (torch 2.13)."""


@scenario(ranks=(3,))
def ddp_refusals_name_the_reason(stage: Stage) -> None:
    with gloo(stage):
        pair = dist.new_group([0, 1])
        _refused(TypeError, "wrap the model first", lambda: gradsum.torch.attach(mlp()))
        if stage.rank < 2:
            alone = DistributedDataParallel(mlp(), process_group=pair, init_sync=False)
            _refused(
                UsageError, "rank . of 2, gradsum has . of 3", lambda: gradsum.torch.attach(alone)
            )
        ddp = wrapped(mlp())
        KEPT.append(ddp)

        def part() -> None:
            with ddp.join(divide_by_initial_world_size=False):
                ddp(batch(stage.rank, 0)).sum().backward()

        _refused(UsageError, "divides by the full world size", part)


def _refused(kind: type[Exception], text: str, act: Any) -> None:
    import re

    try:
        act()
    except kind as error:
        assert re.search(text, str(error)), error
        return
    raise AssertionError(f"no {kind.__name__} that says {text!r}")


@scenario()
def a_rank_that_stays_away_ends_the_backward_pass(stage: Stage) -> None:
    """torch waits in C++ without a limit; the sum's own one ends it, naming tensor and rank."""
    stage.again(stall_timeout=2.0, stall_warning=1.0)
    with gloo(stage):
        ddp = wrapped(mlp())
        if stage.rank == 0:
            _refused(
                RuntimeError,
                r"ddp0/.*not complete after 2 s: waiting for rank 1",
                lambda: ddp(batch(0, 0)).sum().backward(),
            )
        stage.meet()
