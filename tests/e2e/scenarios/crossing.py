"""Cross-barrier: weights are never half old and half new, whoever reads them, compiled or not."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Final

import torch
from torch import nn

import gradsum
from tests.e2e.models import batch, seeded, square_loss, train, train_alone
from tests.e2e.scenarios.api_semantics import equal_models
from tests.e2e.stage import Stage, equal, scenario

LATE: Final = 0.2
"""Seconds in which servers answer nothing."""


def _deep() -> nn.Sequential:
    layers = (nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh())
    return nn.Sequential(*layers, nn.Linear(6, 2))


def _inner(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def _crossing(model: nn.Module, entered: nn.Module) -> Any:
    return gradsum.DistributedOptimizer(
        _inner(model), model.named_parameters(), model=entered, cross_barrier=True
    )


def _evaluated(model: nn.Module) -> list[torch.Tensor]:
    with torch.no_grad():
        found = [model.eval()(batch(7, 7))]
    model.train()
    return found


def _by_hand(model: nn.Module) -> list[torch.Tensor]:
    return [p.detach().clone() for p in model.parameters()]


READS: Final[Mapping[str, Callable[[nn.Module], list[torch.Tensor]]]] = MappingProxyType(
    {
        "state_dict": lambda model: [value.clone() for value in model.state_dict().values()],
        "evaluation": _evaluated,
        "by hand, after flush()": _by_hand,
    }
)


@scenario()
def what_is_read_right_after_a_step_is_whole(stage: Stage) -> None:
    model, alone = seeded(_deep), seeded(_deep)
    optimizer, plain = _crossing(model, model), _inner(alone)
    soon = 0
    for step, (what, read) in enumerate(2 * list(READS.items())):
        train_alone(alone, plain, square_loss, stage.size, [step])
        optimizer.zero_grad()
        loss = square_loss(model, stage.rank, step)
        stage.meet()
        with stage.stopped_servers(LATE):
            start = time.monotonic()
            loss.backward()
            optimizer.step()
            soon += time.monotonic() - start < LATE / 2
            if "flush" in what:
                optimizer.flush()
            for ours, theirs in zip(read(model), read(alone), strict=True):
                equal(ours, theirs, f"{what} after step {step}")
    assert stage.rank or soon >= 3, f"{soon} steps did not wait: too little is shown"
    stage.same(*model.parameters())


@scenario()
def cross_barrier_under_compile(stage: Stage) -> None:
    """Compiled and run before it is wrapped: the compiled module is what is entered."""
    torch.compiler.reset()
    model, alone = seeded(_deep), seeded(_deep)
    compiled: Any = torch.compile(model, backend="eager")
    compiled(batch(stage.rank, 99))
    optimizer = _crossing(model, compiled)
    for step in range(4):
        with stage.stopped_servers(LATE):
            train(compiled, optimizer, square_loss, stage.rank, [step])
    train_alone(alone, _inner(alone), square_loss, stage.size, range(4))
    optimizer.flush()
    equal_models(model, alone)
    stage.same(*model.parameters())


@scenario()
def a_compiled_model_that_calls_no_hooks_gets_updated_weights(stage: Stage) -> None:
    """The plain model is named, but what runs was compiled before its hooks were there."""
    torch.compiler.reset()
    model = seeded(_deep)
    compiled: Any = torch.compile(model, backend="eager")
    compiled(batch(stage.rank, 99))
    optimizer = _crossing(model, model)
    train(compiled, optimizer, square_loss, stage.rank, range(3))
    alone = seeded(_deep)
    train_alone(alone, _inner(alone), square_loss, stage.size, range(3))
    equal_models(model, alone)
