"""Error feedback in unusual loops: once residuals have drained, each gradient has arrived once."""

import inspect
import itertools

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum.torch
from gradsum.errors import UsageError
from tests.e2e.scenarios.backend import group
from tests.e2e.scenarios.grouped import machines
from tests.e2e.stage import close, equal, scenario

TOPK = "topk:0.25+ef"
DRAIN = 4
RAMP = torch.linspace(0.5, 1.5, 4096).view(8, 8, 8, 8)


class Experts(nn.Module):
    """The gradient of each chosen expert is ``factor * RAMP``."""

    def __init__(self):
        super().__init__()
        zeros = torch.zeros_like(RAMP, memory_format=torch.channels_last)
        self.experts = nn.ParameterList(zeros.clone() for _ in range(3))

    def forward(self, factor, chosen=(0, 1, 2)):
        return sum((factor * RAMP * self.experts[index]).sum() for index in chosen)


def set_up(front, compression=TOPK, **options):
    model = Experts()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    if front == "optimizer":
        gradsum.DistributedOptimizer(optimizer, model=model, compression=compression)
    elif front == "ddp":
        model = gradsum.DistributedDataParallel(model, compression=compression)
    else:
        model = gradsum.torch.attach(DistributedDataParallel(model, **options), compression)
    return model, optimizer


def require_moved(model, step, distances):
    for _ in range(DRAIN):
        model.zero_grad()
        model(0.0).backward()
        step()
    for parameter, distance in zip(model.parameters(), distances, strict=True):
        close(parameter.detach(), -distance * RAMP, 1e-4)


@scenario(limit=60.0)
@scenario(ranks=(4,), limit=60.0, long=True)
def residuals_survive_unused_parameters_accumulation_and_discards(stage):
    """With 4 ranks, machines sum first."""
    mean = (stage.size + 1) / 2
    with machines(stage), group(stage, "gloo"):
        if stage.size == 4:
            stage.again(local="group")
        for front, views in itertools.product(("optimizer", "ddp", "attach"), (False, True)):
            options = {"find_unused_parameters": True, "gradient_as_bucket_view": views}
            model, optimizer = set_up(front, **options)
            if front == "optimizer":
                optimizer.set_backward_passes_per_step(2)
            for step in range(3):
                model(100.0).backward()
                optimizer.zero_grad(set_to_none=not views)
                model(stage.rank + 1.0, [step]).backward()
                model(2.0, [stage.rank % 2]).backward()
                optimizer.step()
                optimizer.zero_grad(set_to_none=not views)
            require_moved(model, optimizer.step, [mean + 3, mean + 3, mean])


@scenario()
def residuals_follow_updates_without_an_optimizer(stage):
    with group(stage, "gloo"):
        for front in ("ddp", "attach"):
            model, _ = set_up(front)

            def step(model=model):
                for parameter in model.parameters():
                    parameter.data -= parameter.grad
                    parameter.grad.data.zero_()

            for _ in range(2):
                model(stage.rank + 1.0).backward()
                step()
            require_moved(model, step, [3, 3, 3])


@scenario()
def a_joined_rank_sends_its_residual_once(stage):
    with group(stage, "gloo"):
        model, optimizer = set_up("attach")
        with model.join():
            for _ in range(1 + 2 * stage.rank):
                optimizer.zero_grad()
                model(1.0).backward()
                optimizer.step()
        require_moved(model, optimizer.step, [2, 2, 2])


@scenario()
def gradients_that_are_edited_between_two_sums_are_kept_or_refused(stage):
    edits = [(lambda grad: grad.mul_(0.5), 1.75), (lambda grad: grad.add_(RAMP), 3.5)]
    with group(stage, "gloo"):
        for front, (edit, distance) in itertools.product(("ddp", "attach"), edits):
            model, optimizer = set_up(front)
            model(stage.rank + 1.0).backward()
            for parameter in model.parameters():
                edit(parameter.grad)
            model(1.0).backward()
            optimizer.step()
            require_moved(model, optimizer.step, [distance] * 3)
        model, _ = set_up("ddp", TOPK + "+nesterov:0.9")
        model(1.0).backward()
        model.module.experts[0].grad.add_(1)
        with pytest.raises(UsageError, match="'experts.0' was edited between two sums"):
            model(1.0).backward()


@scenario()
def a_second_synchronize_after_unscale_keeps_the_residual(stage):
    (model, optimizer), scaler = set_up("optimizer"), torch.amp.GradScaler("cpu")
    for _ in range(2):
        optimizer.zero_grad()
        scaler.scale(model(stage.rank + 1.0)).backward()
        scaler.unscale_(optimizer)
        optimizer.synchronize()
        scaler.step(optimizer)
        scaler.update()
    require_moved(model, optimizer.step, [3, 3, 3])


@scenario()
def machines_sum_when_ddp_skips_its_first_and_last_bucket(stage):
    known = inspect.signature(DistributedDataParallel).parameters
    options = dict.fromkeys(known.keys() & {"skip_all_reduce_unused_params"}, True)
    with machines(stage), group(stage, "gloo"):
        stage.again(local="group")
        model, _ = set_up(
            "attach", "none", bucket_cap_mb=0.01, find_unused_parameters=True, **options
        )
        for _ in range(2):
            model.zero_grad()
            model(2.0 * stage.rank, [1]).backward()
            equal(model.module.experts[1].grad, RAMP)


@scenario(limit=90.0)
def a_whole_training_step_can_be_compiled(stage):
    (model, optimizer), scaler = set_up("optimizer"), torch.amp.GradScaler("cpu")

    @torch.compile(backend="eager")
    def step(factor):
        optimizer.zero_grad()
        scaler.scale(model(factor)).backward()
        scaler.step(optimizer)
        scaler.update()
        return gradsum.push_pull(factor, name="factor")

    for factors in ([1.0, 2.0], [1.0, torch.inf], [3.0, 2.0]):
        assert step(torch.tensor(factors[stage.rank])) == sum(factors) / 2
    require_moved(model, optimizer.step, [4, 4, 4])


@scenario()
def sparse_gradients_accumulate_like_dense_ones(stage):
    def train(sparse):
        table = nn.Embedding.from_pretrained(RAMP.view(64, 64).clone(), False, sparse=sparse)
        model = gradsum.torch.attach(DistributedDataParallel(table), TOPK)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for step in range(3):
            optimizer.zero_grad()
            for part in range(2):
                model(torch.arange(30) + 7 * stage.rank + step + part).square().sum().backward()
            optimizer.step()
        return table.weight.detach()

    with group(stage, "gloo"):
        equal(train(True), train(False))
