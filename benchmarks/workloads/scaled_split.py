"""Trains a pipeline or experts across the two machines of the scale model in benchmarks/scale."""

from __future__ import annotations

import gc
import os
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn

import gradsum
import gradsum.moe
from benchmarks.scale import costs, split
from benchmarks.scale.blocks import Block, ExpertBlock, PartialPasses, Passes
from benchmarks.scale.ledger import SCALAR_BYTES
from benchmarks.scale.resources import Resources
from benchmarks.scale.split_charges import charge_split_models
from benchmarks.workloads.scaled_steps import ScaledSteps
from gradsum.worker.exchange import open_exchange
from gradsum.worker.session.global_session import default


@cache
def _install_charges() -> Resources:
    resources = Resources()
    charge_split_models(resources)
    return resources


def _compute_loss(output: Tensor, target: Tensor) -> Tensor:
    return (output.float() - target[:, None]).square().mean()


@dataclass
class SplitSteps(ScaledSteps):
    """Times a step of the ``kind`` "pipeline" or "experts", with or without encryption."""

    def prepare_process(self) -> None:
        _install_charges()

    def set_up(self) -> None:
        os.environ["MBIT"] = "0"
        if not gradsum.is_initialized():
            gradsum.init()
        self._encrypts = default.get().session.settings.encrypts
        self._system = "gradsum"
        self._resources = _install_charges()
        self._resources.is_timed = False
        self._costs = split.list_costs(self.machine)
        self._blocks = []
        self._losses = []
        torch.manual_seed(0)
        if self.kind == "experts":
            self._set_up_experts()
        else:
            self._set_up_pipeline()
        gc.freeze()

    def _set_up_experts(self) -> None:
        """Give each rank one of a layer's two experts. Every token goes to both."""
        passes = Passes(self._resources)
        blocks = [ExpertBlock(passes, split.EXPERT_WIDTH) for _ in range(self.blocks)]
        self._model = gradsum.moe.shard(nn.Sequential(*blocks).bfloat16()).cuda()
        torch.manual_seed(1 + self.rank)
        tokens = split.count_tokens(self.machine, self.kind)
        self._inputs = torch.randn(tokens, split.EXPERT_WIDTH).bfloat16().cuda()

    def _set_up_pipeline(self) -> None:
        passes = PartialPasses(self._resources, split.STAGES / split.MICROBATCHES)
        first, *others = (Block(passes, is_frozen=False) for _ in range(self.blocks))
        tokens = split.MICROBATCHES * split.count_tokens(self.machine, self.kind)
        # The batch is tiny, as at full size, since the stages copy a sample of it to compare it.
        self._inputs = torch.arange(tokens)
        self._targets = torch.randn(tokens)
        embedded = nn.Sequential(nn.Embedding(tokens, costs.WIDTH), first)
        self._model = gradsum.Pipeline(
            nn.Sequential(embedded, *others).bfloat16(),
            partial(torch.optim.SGD, lr=0.01),
            example=(self._inputs, self._targets),
            loss_fn=_compute_loss,
            stages=split.STAGES,
            cut=[self.blocks // split.STAGES],
            microbatches=split.MICROBATCHES,
        )
        self._inputs = self._inputs.cuda()
        self._targets = self._targets.cuda()

    def _take_step(self) -> Any:
        if self.kind == "pipeline":
            loss = self._model.step(self._inputs, self._targets)
            # The last stage's last send may still be running, and belongs to this step.
            open_exchange(default.get()).group().check_in("the end of a step")
            return loss
        self._model.zero_grad()
        inputs: Any = self._inputs.detach().requires_grad_()
        self._compute_loss(inputs).backward()
        return inputs.grad.float().norm()  # which depends on all four exchanges of a layer

    def _expect_bytes(self) -> Counter[str]:
        return split.expect_bytes(self.machine, self.kind, self.blocks, encrypts=self._encrypts)

    def _list_faults(self) -> Iterator[str]:
        yield from self._ledger.list_faults()
        details = self.read_details()
        free = details["nccl_bytes"] - self._ledger.seen["all-to-all"]
        if free > SCALAR_BYTES:
            yield f"NCCL sent {free:,.0f} bytes without a charge"
        if details["link_bytes"] < self._ledger.seen["download"] / 2:  # none condense that far
            yield f"only {details['link_bytes']:,} bytes crossed the link"

    def read_details(self) -> dict[str, float]:
        details = super().read_details()
        details["link_s"] += self._ledger.sum_busy_times()["link"]
        return details

    def _remember_weights(self) -> None:
        self._initial = {}  # the results of the steps are compared
