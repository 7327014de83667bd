"""The forward and backward pass of one MoE layer with tiny experts, so that tokens dominate."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor, nn

import gradsum.moe
from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.peers import import_deepspeed
from benchmarks.workloads.sent_bytes import count_sent_bytes

TOKENS: Final = 256  # of each rank
HIDDEN: Final = 512
EXPERT_WIDTH: Final = 8


@dataclass
class LayerPass(Workload):
    """Runs gradsum's layer on bfloat16 tokens, or over Gloo DeepSpeed's with a capacity of 1."""

    traits = Traits(warmup_rounds=1)

    experts: int = 128
    top_k: int = 8
    by_machine: bool = False

    def set_up(self) -> None:
        torch.manual_seed(0)
        self._layer = self._build_peer() if self.spec.system == "gloo" else self._build_ours()
        self._random = torch.Generator().manual_seed(self.rank)

    def _build_ours(self) -> Callable[[Tensor], Tensor]:
        layer = gradsum.moe.MoE(
            HIDDEN,
            self.experts,
            top_k=self.top_k,
            intermediate_size=EXPERT_WIDTH,
            dtype=torch.bfloat16,
        )
        return gradsum.moe.shard(layer, by_machine=self.by_machine)

    def _build_peer(self) -> Callable[[Tensor], Tensor]:
        deepspeed = import_deepspeed()
        deepspeed.init_distributed("gloo")
        expert = nn.Sequential(
            nn.Linear(HIDDEN, EXPERT_WIDTH), nn.GELU(), nn.Linear(EXPERT_WIDTH, HIDDEN)
        )
        layer = deepspeed.moe.layer.MoE(
            HIDDEN,
            expert,
            self.experts,
            ep_size=self.spec.workers,
            k=self.top_k,
            drop_tokens=True,
            top2_2nd_expert_sampling=False,
        ).bfloat16()
        layer.set_deepspeed_parallelism()
        return lambda tokens: layer(tokens)[0]

    def prepare_round(self) -> None:
        tokens, self._upstream = torch.randn(2, TOKENS, HIDDEN, generator=self._random).bfloat16()
        self._tokens = tokens.clone().requires_grad_()
        self._sent = count_sent_bytes()  # no rank has begun to send

    def time_round(self) -> float:
        start = time.perf_counter()
        torch.autograd.backward(self._layer(self._tokens), self._upstream)
        return time.perf_counter() - start

    def check_round(self) -> int:
        self._sent = count_sent_bytes() - self._sent  # all ranks have received theirs
        gradient = self._tokens.grad
        return int(gradient is None or not gradient.isfinite().all() or not gradient.any())

    def read_details(self) -> dict[str, float]:
        return {"link_bytes": self._sent}
