"""Steps on the fake CUDA whose backward pass makes collectives of its own."""

from __future__ import annotations

import math
from dataclasses import dataclass
from importlib import import_module
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn

from benchmarks.harness.spec import Traits
from benchmarks.workloads.cuda_steps import WIDTH, Compute, CudaSteps


class _NormalizedBlock(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.seconds = 0.0
        self.weight = nn.Parameter(0.02 * torch.randn(WIDTH, WIDTH))
        self.norm = nn.SyncBatchNorm(WIDTH)

    def forward(self, x: Tensor) -> Any:
        y = self.norm(nn.functional.linear(x, self.weight)).tanh()
        return x + Compute.apply(y, self.seconds)


@dataclass
class SyncNormSteps(CudaSteps):
    """Times a step of DDP in float32, with a SyncBatchNorm in each block."""

    kind: str = "ddp"

    def _create_block(self) -> Any:
        return _NormalizedBlock()

    def _count_link_bytes(self) -> float:
        return 8 * (1 - 1 / self.spec.machines)

    def _compute_loss(self, batch: Tensor) -> Any:
        with torch.autocast("cuda", enabled=False):
            return super()._compute_loss(batch)


class _Accumulate(torch.autograd.Function):
    """A product that adds its weight's gradient in float32, as Megatron's fused kernel does."""

    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor) -> Tensor:
        context.operands = x.detach(), weight
        return nn.functional.linear(x, weight)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        x, weight = context.operands
        weight.main_grad += gradient.float().T @ x.float()
        weight.grad_added_to_main_grad = True
        return gradient @ weight.data, torch.empty_like(weight)


class _FusedBlock(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.seconds = 0.0
        self.weight = nn.Parameter(0.02 * torch.randn(WIDTH, WIDTH, dtype=torch.bfloat16))

    def forward(self, x: Tensor) -> Any:
        y = _Accumulate.apply(x, self.weight)
        return x + Compute.apply(y, self.seconds)


def _import_megatron(name: str) -> Any:
    # megatron-core reads this name without using it, and torch 2.16 no longer has it.
    with patch("torch.jit.script", lambda function: function, create=True):
        return import_module(f"megatron.core.{name}")


@dataclass
class MegatronSteps(CudaSteps):
    """Times a step of megatron-core's DDP, with weights in bfloat16 and sums in float32."""

    traits = Traits(warmup_rounds=5)  # as for ZeRO, since a step gathers only once

    is_sharded: bool = False  # whether it has the distributed optimizer

    def _create_block(self) -> Any:
        return _FusedBlock()

    def _wrap(self, model: nn.Module) -> Any:
        state = _import_megatron("parallel_state")
        if not state.is_initialized():
            state.initialize_model_parallel(create_gloo_process_groups=False)
        config = _import_megatron("transformer").TransformerConfig(
            num_layers=self.blocks,
            hidden_size=WIDTH,
            num_attention_heads=1,
            bf16=True,
            params_dtype=torch.bfloat16,
        )
        model.config = config
        distributed = _import_megatron("distributed")
        buckets = distributed.DistributedDataParallelConfig(
            grad_reduce_in_fp32=True,
            overlap_grad_reduce=True,
            bucket_size=WIDTH**2,
            **self._list_sharding_options(),
        )
        return distributed.DistributedDataParallel(config, buckets, model)

    def _list_sharding_options(self) -> dict[str, bool]:
        return dict.fromkeys(("use_distributed_optimizer", "overlap_param_gather"), self.is_sharded)

    def _create_optimizer(self) -> Any:
        optimizers = _import_megatron("optimizer")
        config = optimizers.OptimizerConfig(
            lr=2e-5, bf16=True, params_dtype=torch.bfloat16, **self._list_sharding_options()
        )
        self._norms: list[float] = []
        return optimizers.get_megatron_optimizer(
            config, [self._model], use_gloo_process_groups=False
        )

    def _count_link_bytes(self) -> float:
        if self.is_sharded:  # a reduce-scatter in float32, and a gather in bfloat16
            return 6 * (1 - 1 / self.spec.workers)
        return 8 * (1 - 1 / self.spec.machines)

    def _take_step(self) -> Any:
        self._model.zero_grad_buffer()
        self._optimizer.zero_grad()
        loss = self._compute_loss(self._batches[0].bfloat16())
        loss.backward()
        self._model.finish_grad_sync()
        _, norm, _ = self._optimizer.step()
        self._norms.append(float(norm))
        return loss

    def check_round(self) -> int:
        return int(not math.isfinite(self._losses[-1]))

    def read_result(self) -> list[float]:
        """Return this rank's losses, and the norm of each step's gradients."""
        return [*self._losses, *self._norms]
