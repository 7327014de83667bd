"""GRADSUM_LOCAL=group: four ranks as two machines, which sum inside before they push.

Gradients are whole numbers, so that every order of addition has the same result, bit for bit.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum.horovod as hvd
import gradsum.torch
from gradsum.errors import StallTimeout, UsageError
from gradsum.worker.data_parallel.backend.process_group import GradsumGroup
from gradsum.worker.data_parallel.hierarchical import ranks as machine_ranks
from gradsum.worker.data_parallel.hierarchical.collectives import Collectives
from gradsum.worker.data_parallel.hierarchical.two_level_sums import TwoLevelSums
from tests.e2e.models import count_check_bytes
from tests.e2e.scenarios.backend import group
from tests.e2e.stage import Stage, equal, scenario

STEPS = 4


@contextlib.contextmanager
def machines(stage: Stage, ranks: int = 2) -> Iterator[None]:
    """Every ``ranks`` ranks are a machine of their own."""
    real = machine_ranks.machine
    machine_ranks.machine = lambda: f"machine {stage.rank // ranks}"
    try:
        yield
    finally:
        machine_ranks.machine = real


@contextlib.contextmanager
def as_on_gpus() -> Iterator[list[str]]:
    """Calls inside a machine need one order, and have one process group. Yields the list of these
    calls, and of those that torch makes itself."""
    made: list[str] = []
    opened = Collectives.__init__

    def init(self: Any, *given: Any) -> None:
        opened(self, *given)
        self.unused = self._results  # other ranks may still connect to it
        self._results = self._sums

    def connect(self: Any, connect: Any = TwoLevelSums.connect) -> Any:
        self.waits = True
        return connect(self)

    def noting(what: str, call: Any) -> Any:
        def noted(self: Any, given: Any, *more: Any) -> Any:
            made.append(what)
            return call(self, given, *more)

        return noted

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Collectives, "__init__", init)
        patch.setattr(TwoLevelSums, "connect", connect)
        for name in ("reduce", "gather"):
            patch.setattr(Collectives, name, noting(name, getattr(Collectives, name)))
        patch.setattr(GradsumGroup, "allreduce", noting("allreduce", GradsumGroup.allreduce))
        yield made


class Whole(nn.Module):
    """Its gradients are whole numbers that depend on the input only."""

    def __init__(self) -> None:
        super().__init__()
        self.weights = nn.ParameterList(
            nn.Parameter(torch.zeros(shape)) for shape in ((7,), (33, 5), (1,), (64, 9), (3,))
        )

    def forward(self, number: int, *left_out: int) -> torch.Tensor:
        used = [(i, w) for i, w in enumerate(self.weights) if i not in left_out]
        return torch.stack(
            [
                (w * (torch.arange(w.numel()).view(w.shape) % 50 + number * (i + 1))).sum()
                for i, w in used
            ]
        ).sum()


ELEMENTS = sum(p.numel() for p in Whole().parameters())


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.25, momentum=0.5)


def alone(size: int) -> list[torch.Tensor]:
    """The weights of a single process that sees all ranks' data."""
    model = Whole()
    optimizer = sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        for rank in range(size):
            model(4**rank + step).backward()
        for p in model.parameters():
            assert p.grad is not None
            p.grad /= size
        optimizer.step()
    return [p.detach() for p in model.parameters()]


def pushed(stage: Stage) -> int:
    """Bytes that all ranks have pushed."""
    return sum(stage.gather(stage.counters()["pushed"]))


@scenario(ranks=(4,))
def a_ddp_model_is_summed_by_machine(stage: Stage) -> None:
    with machines(stage), group(stage, "gloo"):
        for local, copies in (("off", 4), ("group", 2)):
            stage.again(local=local)
            model = gradsum.torch.attach(DistributedDataParallel(Whole(), bucket_cap_mb=0.001))
            optimizer = sgd(model)
            for step in range(STEPS):
                optimizer.zero_grad()
                model(4**stage.rank + step).backward()
                optimizer.step()
            for mine, right in zip(model.parameters(), alone(stage.size), strict=True):
                equal(mine.detach(), right)
            equal(pushed(stage), copies * STEPS * 4 * ELEMENTS, "bytes")


@scenario(ranks=(4,), limit=40.0)
def on_gpus_the_calls_of_a_machine_have_one_order(stage: Stage) -> None:
    """Without GPUs: only what depends on them is as there."""
    right = alone(stage.size)
    stage.again(local="group")
    with machines(stage), group(stage), as_on_gpus() as made:
        model = gradsum.torch.attach(
            DistributedDataParallel(Whole(), bucket_cap_mb=0.001, find_unused_parameters=True)
        )
        optimizer = sgd(model)
        for step in range(STEPS):
            optimizer.zero_grad()
            made.clear()
            model(4**stage.rank + step).backward()
            buckets = made.count("reduce")
            assert buckets > 1 or step == 0
            equal(made, ["reduce"] * buckets + ["gather"] * buckets + ["allreduce"], "calls")
            optimizer.step()
        for mine, its in zip(model.parameters(), right, strict=True):
            equal(mine.detach(), its, "DistributedDataParallel")
        for loop in (plainly, across_the_barrier):
            made.clear()
            with stage.listening():
                found = loop(stage)
            steps = len(made) // 2
            equal(made, ["reduce", "gather"] * steps, loop.__name__)
            if loop is plainly:
                for mine, its in zip(found.parameters(), right, strict=True):
                    equal(mine.detach(), its, "DistributedOptimizer")
        assert any("GRADSUM_LOCAL=group on GPUs" in notice for notice in stage.notices)
        made.clear()
        given = [torch.full((500,), float(stage.rank + i)) for i in range(3)]
        works = [dist.all_reduce(tensor, async_op=True) for tensor in given]
        for i, work in enumerate(works):
            work.wait()  # type: ignore[union-attr]
            equal(given[i], torch.full((500,), 6.0 + 4 * i), f"call {i}")
        equal(made, ["allreduce", "reduce", "gather"] * 3)


@scenario(ranks=(4,))
def all_reduces_are_summed_by_machine(stage: Stage) -> None:
    """All dtypes, sizes that do not divide, groups of some ranks, and results in any order."""
    rank = stage.rank
    stage.again(local="group")
    with machines(stage), group(stage):
        for dtype in (torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.int32):
            for length in (1, 3, 4, 1001):
                given = (torch.arange(length) % 50 + 4 * rank).to(dtype)
                whole, mean = given.clone(), given.clone()
                dist.all_reduce(whole)
                equal(whole, (4 * (torch.arange(length) % 50) + 24).to(dtype), f"{length} {dtype}")
                dist.all_reduce(mean, dist.ReduceOp.AVG)
                equal(mean, (torch.arange(length) % 50 + 6).to(dtype), f"{length} {dtype}")
        large = torch.full((64,), 6e4, dtype=torch.float16)
        dist.all_reduce(large, dist.ReduceOp.AVG)
        equal(large, torch.full((64,), 6e4, dtype=torch.float16), "a sum beyond float16")
        tensors = [torch.full((500,), float(rank + i)) for i in range(12)]
        works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
        dist.barrier()  # nobody has to wait for a sum so that others get it
        for i in range(12) if rank % 2 else reversed(range(12)):
            works[i].wait()  # type: ignore[union-attr]
            equal(tensors[i], torch.full((500,), 6.0 + 4 * i), f"call {i}")
        for members in ([0, 1], [1, 2], [0, 1, 2], [0, 3]):
            half = dist.new_group(members)
            if rank in members:
                part = torch.full((700,), 4.0**rank)
                dist.all_reduce(part, group=half)
                equal(part, torch.full((700,), sum(4.0**each for each in members)), str(members))
        before = stage.counters()
        dist.all_reduce(torch.zeros(1002))
        after = stage.counters()
        times = 1 + after["resends"] - before["resends"]  # on a busy machine
        equal(after["pushed"] - before["pushed"], times * 4 * 501)


def plainly(stage: Stage) -> Whole:
    model = Whole()
    optimizer = gradsum.DistributedOptimizer(sgd(model), model=model)
    for step in range(STEPS):
        optimizer.zero_grad()
        model(4**stage.rank + step).backward()
        optimizer.step()
    return model


def used_by_some_ranks(stage: Stage) -> Whole:
    """One parameter is used by rank 3 only, one by nobody, and one is frozen."""
    model = Whole()
    model.weights[4].requires_grad_(False)
    optimizer = gradsum.DistributedOptimizer(sgd(model), model.named_parameters())
    for step in range(STEPS):
        optimizer.zero_grad()
        model(4**stage.rank + step, *((0, 2, 4) if stage.rank != 3 else (2, 4))).backward()
        optimizer.step()
        present = [p.grad is not None for p in model.parameters()]
        equal(present, [True, True, False, True, False], "who has a gradient (V5)")
    return model


def accumulated_and_clipped(stage: Stage) -> Whole:
    model = Whole()
    optimizer = gradsum.DistributedOptimizer(sgd(model), model=model, backward_passes_per_step=2)
    for step in range(STEPS):
        for number in range(2 + step % 2):  # one pass more than promised
            model(4**stage.rank + step + number).backward()
        optimizer.synchronize()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1000.0)
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
    return model


def by_two_optimizers(stage: Stage) -> Whole:
    """One for warm-up and then the other; a backward pass in between is discarded."""
    model = Whole()
    first = gradsum.DistributedOptimizer(sgd(model), model=model)
    second = gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.5), model=model)
    for step in range(2 * STEPS):
        optimizer = first if step < STEPS else second
        model(4**stage.rank + step).backward()
        if step != STEPS + 1:
            optimizer.step()
        optimizer.zero_grad()
    return model


def across_the_barrier(stage: Stage) -> Whole:
    model = Whole()
    optimizer = gradsum.DistributedOptimizer(sgd(model), model=model, cross_barrier=True)
    for step in range(2 * STEPS):
        optimizer.zero_grad()
        model(4**stage.rank + step, *(() if step % 2 else (stage.rank,))).backward()
        optimizer.step()
    optimizer.flush()
    return model


def of_several_dtypes(stage: Stage) -> Whole:
    """Halves and doubles, and a cast for the network."""
    model = Whole()
    model.weights[0] = nn.Parameter(model.weights[0].detach().to(torch.bfloat16))
    model.weights[4] = nn.Parameter(model.weights[4].detach().to(torch.float64))
    optimizer = gradsum.DistributedOptimizer(
        sgd(model), model=model, compression=gradsum.Compression.bf16
    )
    for step in range(STEPS):
        optimizer.zero_grad()
        model(stage.rank + step, *((1,) if stage.rank else ())).backward()
        optimizer.step()
    return model


@scenario(ranks=(4,), limit=40.0)
def optimizers_are_summed_by_machine(stage: Stage) -> None:
    loops = (
        plainly,
        used_by_some_ranks,
        accumulated_and_clipped,
        by_two_optimizers,
        across_the_barrier,
        of_several_dtypes,
    )
    found: dict[str, list[list[torch.Tensor]]] = {}
    with machines(stage), group(stage, "gloo"):
        for local in ("off", "group"):
            stage.again(local=local)
            found[local] = [[p.detach() for p in loop(stage).parameters()] for loop in loops]
            if local == "group":
                table = stage.session.io_thread.core.table
                assert table.nbytes < 8 * 4 * ELEMENTS, "seven models, each counted once"
                with pytest.raises(UsageError, match=r"join\(\) with GRADSUM_LOCAL=group"):
                    gradsum.join()
        for mine, right in zip(found["off"][0], alone(stage.size), strict=True):
            equal(mine, right, "one process")
        for loop, flat, grouped in zip(loops, *found.values(), strict=True):
            for mine, right in zip(grouped, flat, strict=True):
                equal(mine, right, loop.__name__)


def with_horovod(stage: Stage) -> Whole:
    model = Whole()
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters())
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    for step in range(STEPS):
        optimizer.zero_grad()
        model(4**stage.rank + step).backward()
        optimizer.step()
    return model


def with_byteps_ddp(stage: Stage) -> Whole:
    model = Whole()
    wrapped = gradsum.DistributedDataParallel(model)
    optimizer = sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        wrapped(4**stage.rank + step).backward()
        optimizer.step()
    return model


@scenario(ranks=(4,), limit=40.0)
def machines_sum_without_a_process_group(stage: Stage) -> None:
    right = alone(stage.size)

    def check(loop: Any) -> None:
        for mine, its in zip(loop(stage).parameters(), right, strict=True):
            equal(mine.detach(), its, loop.__name__)

    with machines(stage):
        stage.again(local="group")
        check(plainly)
        marks = len(right)  # a bucket also counts the ranks that have each gradient
        checks = stage.size * count_check_bytes(STEPS, len(right))
        equal(pushed(stage), 2 * STEPS * 4 * (ELEMENTS + marks) + checks, "bytes")
        check(with_horovod)
        check(with_byteps_ddp)
        assert not dist.is_initialized()
        with group(stage, "gloo"):  # the script can still create its own
            total = torch.tensor(4.0**stage.rank)
            dist.all_reduce(total)
            equal(total.item(), 85.0)
            check(plainly)
        check(plainly)


@scenario(ranks=(4,))
def a_rank_that_stays_away_is_missed_by_its_machine_and_by_others(stage: Stage) -> None:
    with machines(stage), group(stage, "gloo"):
        stage.again(local="group", stall_timeout=3.0, stall_warning=0.5)
        model = Whole()
        optimizer = gradsum.DistributedOptimizer(sgd(model), model=model)
        stage.meet()
        if stage.rank != 3:
            model(1).backward()
            missing = stage.mine("waiting for rank 2", "waiting for rank 3", "machine of rank 2-3")
            with pytest.raises(StallTimeout, match=f"'opt0/bucket 0(.|\n)*{missing}"):
                optimizer.step()
        stage.meet()
