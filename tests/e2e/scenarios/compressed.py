"""Compression: what ranks get equals what one process computes from the data of all of them."""

from __future__ import annotations

import logging

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum.torch
from gradsum.deploy.inspect.status import describe
from gradsum.errors import ConfigError, GradsumError, MismatchError, UsageError
from gradsum.proto.codings.names import parse
from gradsum.scheduler.links.survey_query import SurveyRate
from gradsum.worker.calls import auto_compression
from gradsum.worker.tensors.saved_state import unpack_entry
from tests.e2e.scenarios.backend import group
from tests.e2e.scenarios.grouped import machines
from tests.e2e.stage import Stage, close, equal, scenario
from tests.support.polling import until

COUNT = 50_001  # not a whole number of blocks


def gradients(size: int, step: int = 0) -> list[torch.Tensor]:
    """Of all ranks."""
    random = torch.Generator().manual_seed(step)
    return [torch.randn(COUNT, generator=random) for _ in range(size)]


def expected(name: str, given: list[torch.Tensor]) -> torch.Tensor:
    """Each push coded, added in float32, divided, and coded once more."""
    coding = parse(name).coding
    pushes = []
    for each in given:
        room = -(-COUNT // coding.block) * coding.block
        blocks = np.zeros(room, "f4")
        blocks[:COUNT] = each.numpy()
        if coding.wraps:
            blocks[COUNT:] = np.resize(blocks[room - coding.block : COUNT], room - COUNT)
        pushes.append(coding.encode(blocks.reshape(-1, coding.block), 0))
    total = np.zeros((len(pushes[0]), coding.block), "f4")
    for push in pushes:
        coding.add(push, total)
    found = coding.read(coding.reply(total / np.float32(len(given)), pushes[0]))
    return torch.from_numpy(found.reshape(-1)[:COUNT].copy())


@scenario(services=("plain", "slices of 64"))
def codings_equal_their_model(stage: Stage) -> None:
    given = gradients(stage.size)
    for name in ("int8", "fp8", "onebit", "onebit+ef", "dithering:1+ef", "topk:0.01"):
        found = gradsum.push_pull(given[stage.rank], name=name, compression=name)
        equal(found, expected(name, given), name)


@scenario(services=("plain", "relay"))
def randomk_means_are_exact_where_numbers_travel(stage: Stage) -> None:
    given = gradients(stage.size)
    mean = sum(given) / stage.size
    found = gradsum.push_pull(given[stage.rank], name="r", compression="randomk:0.05")
    stage.same(found)
    there = found != 0
    assert 0.04 < there.float().mean() < 0.06, there.float().mean()
    equal(found[there], mean[there])


@scenario()
def feedback_loses_nothing_in_the_long_run(stage: Stage) -> None:
    """The same gradients again and again: the mean of what arrives becomes theirs."""
    given, steps = gradients(stage.size), 60
    mean = sum(given) / stage.size
    for name in ("topk:0.05+ef", "randomk:0.05+ef"):
        total = torch.zeros(COUNT)
        for _ in range(steps):
            total += gradsum.push_pull(given[stage.rank], name=name, compression=name)
        off = (total / steps - mean).norm() / mean.norm()
        assert off < 0.5, f"{name}: {off}"  # without feedback it stays above 0.8


@scenario()
def small_and_whole_numbers_are_not_coded(stage: Stage) -> None:
    small, whole = torch.full((100,), 0.123), torch.arange(10_000)
    equal(gradsum.push_pull(small, name="small", compression="onebit"), small)
    equal(gradsum.push_pull(whole, name="whole", compression="onebit"), whole)


@scenario()
def a_gradient_with_infinities_arrives_and_leaves_nothing_behind(stage: Stage) -> None:
    given = torch.ones(8192)
    broken = given.clone()
    broken[5] = stage.mine(float("inf"), 1.0)
    name = "int8+ef+nesterov:0.5"
    first = gradsum.push_pull(broken, name="x", compression=name)
    assert not torch.isfinite(first[:256]).all()
    assert torch.isfinite(first[256:]).all()
    for _ in range(3):
        later = gradsum.push_pull(given, name="x", compression=name)
        assert torch.isfinite(later).all()


@scenario()
def ranks_with_other_codings_are_told(stage: Stage) -> None:
    with pytest.raises(MismatchError, match="int8") as caught:
        name = stage.mine("int8", "int8+ef")
        gradsum.push_pull(torch.ones(8192), name="x", compression=name)
    assert "'x'" in str(caught.value)
    with pytest.raises(ConfigError, match="character 6"):
        gradsum.push_pull(torch.ones(8192), name="y", compression="topk:lots")


def linear(name: str, steps: int, stage: Stage) -> tuple[nn.Module, torch.optim.Optimizer, float]:
    """A linear model after some steps, and the last loss of all ranks."""
    torch.manual_seed(0)
    model, truth = nn.Linear(256, 32), torch.randn(256, 32)
    optimizer = gradsum.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.05), model=model, compression=name
    )
    random = torch.Generator().manual_seed(stage.rank)
    for _ in range(steps):
        x = torch.randn(64, 256, generator=random)
        loss = (model(x) - x @ truth).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    stage.same(model.weight, model.bias)
    return model, optimizer, float(gradsum.push_pull(loss.detach(), name="loss"))


@scenario(services=("plain", "relay"))
def a_model_learns_with_coded_gradients(stage: Stage) -> None:
    """The loss of a linear model falls as it does without compression."""
    losses = {name: linear(name, 60, stage)[2] for name in ("none", "int8", "dithering:100")}
    assert max(losses.values()) < 1.05 * losses["none"] + 1e-3, losses


@scenario(services=("relay",))
def what_a_rank_remembers_needs_sums_without_relays(stage: Stage) -> None:
    with pytest.raises(UsageError, match="relays sum") as caught:
        gradsum.push_pull(torch.ones(8192), name="x", compression="topk:0.1+ef")
    assert "GRADSUM_LOCAL=group" in (caught.value.hint or "")
    model = torch.nn.Sequential(torch.nn.Embedding(4, 128, sparse=True), torch.nn.Linear(128, 128))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(UsageError, match="relays sum") as caught:
        gradsum.DistributedOptimizer(
            optimizer, model=model, compression="int8+ef", sparse_gradients=True
        )
    assert caught.value.hint.endswith("GRADSUM_LOCAL=off"), "group refuses sparse gradients"


def residuals(optimizer, rank):
    """Return the saved state of each coded tensor, the largest first."""
    local = unpack_entry(optimizer.state_dict().get("gradsum", {}), rank).local
    held = [state for state in local.get("compression", {}).values() if "residual" in state]
    return sorted(held, key=lambda state: -state["residual"].numel())


@scenario()
def a_saved_optimizer_has_what_its_rank_remembers(stage: Stage) -> None:
    _, optimizer, _ = linear("topk:0.05+ef+nesterov:0.5", 3, stage)
    state = optimizer.state_dict()
    saved = state["gradsum"]
    assert saved.keys() == {"shared", f"rank{stage.rank}"}
    held, bias = residuals(optimizer, stage.rank)
    assert held["residual"].any() and held["momentum"].any()
    kinds = {"none": 0, "topk:0.05+ef+nesterov:0.5": 2}
    for name, count in kinds.items():
        _, other, _ = linear(name, 1, stage)
        other.load_state_dict(state)
        other.step()  # without gradients; drops the state that no feature has taken
        assert len(residuals(other, stage.rank)) == count
    for back, kept in zip(residuals(other, stage.rank), (held, bias), strict=True):
        equal(back["residual"], kept["residual"])
    saved[f"rank{1 - stage.rank}"] = saved.pop(f"rank{stage.rank}")
    other.load_state_dict(state)
    assert not residuals(other, stage.rank), "that is another rank's"


@scenario(ranks=(4,), limit=40.0)
def machines_sum_before_they_code(stage: Stage) -> None:
    with machines(stage), group(stage, "gloo"):
        stage.again(local="group")
        losses = {name: linear(name, 60, stage)[2] for name in ("none", "int8+ef", "topk:0.2+ef")}
        assert max(losses.values()) < 1.3 * losses["none"] + 0.05, losses
        ddp = DistributedDataParallel(nn.Linear(128, 64, bias=False))
        attached = gradsum.torch.attach(ddp, compression="int8")
        attached(torch.full((1, 128), float(stage.rank))).sum().backward()
        equal(ddp.module.weight.grad, torch.full((64, 128), 1.5))


@scenario(services=("plain", "three servers"))
def zeros_do_not_travel(stage: Stage) -> None:
    """Gradients of embeddings, by TCP: the same sums, with few bytes."""
    stage.again(transport="tcp")
    torch.manual_seed(0)
    table = torch.zeros(20_000, 64)
    for step in range(6):
        rows = torch.randint(20_000, (2, 150), generator=torch.Generator().manual_seed(step))
        given = []
        for rank in range(stage.size):
            table.zero_()
            table[rows[rank]] = torch.randn(150, 64)
            given.append(table.clone())
        found = gradsum.push_pull(given[stage.rank], name="rows", average=False)
        equal(found, given[0] + given[1], f"step {step}")
    counters = stage.counters()
    for name, rows in {"pushed": 150, "pulled": 300}.items():
        most = 2 * rows / 20_000  # a row counts twice in a slice that begins within one
        assert counters[name] < most * counters[f"{name}_plain"], counters


@scenario()
def auto_compresses_slow_links_only(stage: Stage) -> None:
    with stage.listening(logging.INFO):
        gradsum.push_pull(torch.ones(8192), name="here", compression="auto")
    assert "within one machine" in stage.notices[-1], stage.notices
    stage.again(transport="tcp")
    with pytest.MonkeyPatch.context() as patch, stage.listening(logging.INFO):
        # test_auto_links.py has real links.
        patch.setattr(auto_compression, "SurveyRate", lambda *_: SurveyRate(1e4, is_slow=True))
        linear("auto", 1, stage)
    assert "compression auto: int8, because the slowest link carries" in stage.notices[-1]
    until(
        lambda: "auto     compression int8, because" in "\n".join(describe(stage.status())),
        what="the status says so",
    )
    core = stage.session.io_thread.core
    assert {spec.wire for spec in core.table.since(0)} == {"float32", "float64", "int8/256"}


@scenario()
def the_end_of_a_tensor_is_not_made_smaller(stage: Stage) -> None:
    for name in ("onebit", "onebit+ef", "int8"):
        found = gradsum.push_pull(torch.full((4100,), 3.0), name=name, compression=name)
        close(found, torch.full((4100,), 3.0), 0.05, name)


@scenario()
def a_list_of_small_and_large_tensors_is_compressed(stage: Stage) -> None:
    given = [torch.full((size,), stage.rank + 1.0) for size in (5, 6, 5000, 6000)]
    for _ in range(2):
        for found in gradsum.push_pull(given, name="list", compression="int8"):
            close(found, torch.full_like(found, 1.5), 0.01)


@scenario()
def discarded_gradients_leave_nothing_behind(stage: Stage) -> None:
    """As in a GAN, whose generator's pass also reaches the discriminator."""
    layer = nn.Linear(256, 64, bias=False)
    gradsum.broadcast_parameters(layer.state_dict())
    optimizer = gradsum.DistributedOptimizer(
        torch.optim.SGD(layer.parameters(), lr=1.0),
        model=layer,
        compression="topk:0.01+ef+nesterov:0.9",
    )
    for scale in (0.0, 0.0, 5.0, 0.0, 5.0, 0.0, 0.0):
        before = layer.weight.detach().clone()
        (layer(torch.randn(4, 256)).sum() * scale).backward()
        if scale:
            optimizer.zero_grad()
            continue
        optimizer.step()
        equal(layer.weight.detach(), before, "only zeros were to be applied")
        optimizer.zero_grad()


@scenario()
def a_run_goes_on_with_another_compression(stage: Stage) -> None:
    state = linear("int8+ef", 2, stage)[1].state_dict()
    for name in ("topk:0.5", "topk:0.1+ef", "int8", "int8+nesterov:0.5"):
        _, optimizer, _ = linear(name, 1, stage)
        optimizer.load_state_dict(state)
        for group_ in optimizer.param_groups:
            for parameter in group_["params"]:
                parameter.grad = torch.ones_like(parameter)
        optimizer.step()


@scenario(ranks=(4,), limit=40.0)
def machines_code_gradients_and_not_who_has_them(stage: Stage) -> None:
    with machines(stage), group(stage, "gloo"):
        stage.again(local="group")
        model = nn.ParameterList([torch.zeros(4099) for _ in range(20)])
        optimizer = gradsum.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=1.0),
            named_parameters=model.named_parameters(),
            compression="int8+ef",
        )
        sum((p * 1e-3).sum() for p in model).backward()
        optimizer.step()
        for parameter in model:
            close(parameter.detach(), torch.full((4099,), -1e-3), 2e-5)
        state = optimizer.state_dict()
        assert len(residuals(optimizer, stage.rank)) == 1
        twin = nn.ParameterList([torch.zeros(4099) for _ in range(20)])
        again = gradsum.DistributedOptimizer(
            torch.optim.SGD(twin.parameters(), lr=1.0),
            named_parameters=twin.named_parameters(),
            compression="int8+ef",
        )
        again.load_state_dict(state)  # before its first step
        sum((p * 0.0).sum() for p in twin).backward()
        again.step()
        assert "gradsum" in again.state_dict()


@scenario(services=("relay",))
def a_relay_codes_the_sum_of_its_machine_once(stage: Stage) -> None:
    given = gradients(stage.size)
    for name in ("int8", "onebit", "topk:0.01"):
        found = gradsum.push_pull(given[stage.rank], name=name, average=False, compression=name)
        equal(found, expected(name, [given[0] + given[1]]), name)


@scenario(services=("slices of 64",))
def randomk_loses_nothing_when_seeds_differ(stage: Stage) -> None:
    mine = torch.full((COUNT,), 1.0 + stage.rank)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gradsum.worker.tensors.coder.make_seed", lambda *_: 1000 * stage.rank)
        found = gradsum.push_pull(mine, name="r", average=False, compression="randomk:0.25")
    stage.same(found)
    equal(found.unique().tolist(), [0, 1, 2, 3])
    equal(float(found[: 12 * 4096].sum()), 12 * 1024 * 3.0)


@scenario(fails_job=True)
def an_error_of_the_coding_thread_reaches_all_ranks(stage: Stage) -> None:
    with pytest.MonkeyPatch.context() as patch:
        if stage.rank == 0:
            patch.setattr(type(parse("fp8").coding), "encode", lambda *_: 1 / 0)
        with pytest.raises(GradsumError, match="compressing 'x' has failed: ZeroDivisionError"):
            gradsum.push_pull(torch.ones(8192), name="x", compression="fp8")
