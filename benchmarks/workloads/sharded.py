"""Trains a sharded stack of Llama's feed-forward blocks, with 6M weights in bfloat16."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.peers import import_deepspeed
from benchmarks.workloads.sent_bytes import count_sent_bytes

WIDTH: Final = 384
HIDDEN: Final = 1280
LORA_RANK: Final = 16
TOKENS: Final = 8  # of each rank in a micro-batch


class _Block(nn.Module):
    def __init__(self, *, is_frozen: bool) -> None:
        super().__init__()
        self.norm = nn.RMSNorm(WIDTH)
        self.gate, self.up = nn.Linear(WIDTH, HIDDEN, False), nn.Linear(WIDTH, HIDDEN, False)
        self.down = nn.Linear(HIDDEN, WIDTH, False)
        for layer in self.gate, self.up, self.down:
            nn.init.normal_(layer.weight, std=0.02)
        self.requires_grad_(not is_frozen)
        self.adapter = nn.Sequential(
            nn.Linear(WIDTH, LORA_RANK, False), nn.Linear(LORA_RANK, WIDTH, False)
        )

    def forward(self, x: Tensor) -> Any:
        y = self.norm(x)
        return x + self.down(nn.functional.silu(self.gate(y)) * self.up(y)) + self.adapter(y)


class _DirectScatter:
    """FSDP2's mean with the bytes of a ring. Gloo's own reduce-scatter sends twice as many."""

    def allocate(self, size: Any, *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, **_: Any) -> None:
        parts, total = torch.empty_like(input_tensor), torch.zeros(output_tensor.numel())
        dist.all_to_all_single(parts, input_tensor, group=group)
        for part in parts.view(group.size(), -1):
            total += part
        output_tensor.copy_(total / group.size())


@dataclass
class ShardedSteps(Workload):
    """Times a step of FSDP2 or ZeRO-3 with AdamW, and counts the bytes on rank 0's link."""

    traits = Traits(warmup_rounds=5, takes_mean=True)

    sharding: str = "fsdp"  # or "hsdp", which shards within each machine, or "zero3"
    reduce_dtype: str = "bfloat16"
    rate: float = 2e-5
    microbatches: int = 1  # each of which is reduced
    lora: bool = False
    reshards: bool = True  # after the forward pass

    def set_up(self) -> None:
        torch.manual_seed(0)
        self._model: Any = nn.Sequential(*(_Block(is_frozen=self.lora) for _ in range(4)))
        self._initial = [weight.detach().clone() for weight in self._model.parameters()]
        self._ring_bytes = self._count_ring_bytes()
        if self.sharding != "zero3":
            self._apply_fsdp()
        trained = [weight for weight in self._model.parameters() if weight.requires_grad]
        self._optimizer = torch.optim.AdamW(trained, self.rate, fused=True)
        if self.sharding == "zero3":
            self._apply_zero()
        torch.manual_seed(self.rank)

    def _count_ring_bytes(self) -> float:
        """Return what a ring over all ranks sends on a link in a step."""
        weights, size = list(self._model.parameters()), self.spec.workers
        gathered = 2 * sum(weight.numel() for weight in weights) * (2 if self.reshards else 1)
        trained = sum(weight.numel() for weight in weights if weight.requires_grad)
        scattered = trained * getattr(torch, self.reduce_dtype).itemsize
        return float(self.microbatches * (gathered + scattered) * (size - 1) / size)

    def _apply_fsdp(self) -> None:
        spec, mesh = self.spec, None
        if self.sharding == "hsdp":
            shape, names = (spec.machines, spec.per_machine), ("replicate", "shard")
            mesh = init_device_mesh("cpu", shape, mesh_dim_names=names)
        policy = MixedPrecisionPolicy(torch.bfloat16, getattr(torch, self.reduce_dtype))
        for module in (*self._model, self._model):
            fully_shard(module, mesh=mesh, mp_policy=policy, reshard_after_forward=self.reshards)
            if spec.system == "gloo":
                module.set_custom_reduce_scatter(_DirectScatter())

    def _apply_zero(self) -> None:
        """Gather weights in both passes, as for a large model. Prefetching would keep this one."""
        block = 3 * WIDTH * HIDDEN
        zero = {"stage": 3, "reduce_bucket_size": block, "stage3_prefetch_bucket_size": 0}
        config = {
            "train_micro_batch_size_per_gpu": TOKENS,
            "bf16": {"enabled": True},
            "zero_optimization": zero | {"stage3_max_reuse_distance": 0},
        }
        self._model, *_ = import_deepspeed().initialize(
            model=self._model, optimizer=self._optimizer, config=config
        )

    def time_round(self) -> float:
        self._sent, start = count_sent_bytes(), time.perf_counter()
        if self.sharding == "zero3":
            self._model.backward(self._compute_loss())
            self._model.step()
        else:
            self._optimizer.zero_grad()
            for _ in range(self.microbatches):
                self._compute_loss().backward()
            self._optimizer.step()
        return time.perf_counter() - start

    def _compute_loss(self) -> Tensor:
        inputs, targets = torch.randn(2, TOKENS, WIDTH)
        self._loss = nn.functional.mse_loss(self._model(inputs.bfloat16()).float(), targets)
        return self._loss

    def check_round(self) -> int:
        self._sent = count_sent_bytes() - self._sent  # all ranks have received theirs by now
        return int(not math.isfinite(self._loss.item()))

    def read_details(self) -> dict[str, float]:
        return {"link_bytes": self._sent}

    def read_summary(self) -> dict[str, Any]:
        return {"ring_bytes": self._ring_bytes}

    def read_result(self) -> list[float]:
        """Return how far the trained weights have moved. ZeRO-3 starts from rounded ones."""
        if self.sharding == "zero3":
            return []
        pairs = zip(self._model.parameters(), self._initial, strict=True)
        return [math.hypot(*(float(now.detach().full_tensor().dist(old)) for now, old in pairs))]
