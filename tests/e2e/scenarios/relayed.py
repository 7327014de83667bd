"""A relay sums the pushes of its machine first, and nobody can tell by the results."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

import gradsum
import gradsum.horovod as hvd
from tests.e2e.models import mean_gradients, wrapped
from tests.e2e.stage import Stage, equal, scenario

STEPS = 6


class Whole(nn.Module):
    """Gradients are whole numbers that three ranks can divide: every order of addition gives the
    same bits."""

    def __init__(self) -> None:
        super().__init__()
        self.large = nn.Parameter(torch.zeros(30_001))
        self.short = nn.Parameter(torch.zeros(7, dtype=torch.float16))

    def loss(self, rank: int, step: int) -> torch.Tensor:
        generator = torch.Generator().manual_seed(1000 * rank + step)
        large = 3.0 * torch.randint(-40, 40, self.large.shape, generator=generator)
        half = 3.0 * torch.randint(-4, 4, self.short.shape, generator=generator)
        return (self.large * large).sum() + (self.short * half.half()).sum()


def _train(stage: Stage) -> dict[str, Any]:
    """Steps of all ranks, more of some, and the calls beside them."""
    model = Whole()
    optimizer = wrapped(torch.optim.SGD(model.parameters(), lr=0.5), *model.named_parameters())
    for step in range(STEPS + stage.rank):
        if step == STEPS:
            whole = [p.detach().clone() for p in model.parameters()]
        optimizer.zero_grad()
        model.loss(stage.rank, step).backward()
        optimizer.step()
    if not stage.rank:
        whole = [p.detach().clone() for p in model.parameters()]
    last = gradsum.join(model)
    gathered = hvd.allgather(torch.full((stage.rank + 1, 2), stage.rank))
    told = gradsum.broadcast_object({"root": stage.rank}, root_rank=1)
    return {
        "whole": whole,
        "joined": [p.detach() for p in model.parameters()],
        "last": last,
        "gathered": gathered,
        "told": told,
    }


@scenario(ranks=(3,), services=("relay",))
@scenario(ranks=(3,), services=("relay shards",), long=True)
def weights_are_those_of_a_job_without_relays_and_of_one_process(stage: Stage) -> None:
    found = []
    for settings in ({"local": "relay"}, {"local": "off"}, {"share_gradients": True}):
        stage.again(**settings)
        found.append(_train(stage))
        servers = 2 if settings.get("local") == "off" or "shards" in stage.name else 1
        equal(len(stage.session.io_thread.core.plan.alive), servers, "servers")
    alone = Whole()
    plain = torch.optim.SGD(alone.parameters(), lr=0.5)
    for step in range(STEPS):
        mean_gradients(alone.parameters(), stage.size, alone.loss, step=step)
        plain.step()
    for each in found:
        equal(each["last"], 2)
        equal(each["told"], {"root": 1})
        equal(each["gathered"][:, 0].tolist(), [0, 1, 1, 2, 2, 2])
        for got, expected in zip(each["whole"], alone.parameters(), strict=True):
            equal(got, expected.detach())
        for got, expected in zip(each["joined"], found[0]["joined"], strict=True):
            equal(got, expected)
        stage.same(*each["joined"])
