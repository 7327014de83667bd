"""Trains a model of Llama's shape on real GPUs, on the bytes of Python's own sources."""

from __future__ import annotations

import math
import sysconfig
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.tensor import DTensor

from benchmarks.workloads.gpu_workload import GpuWorkload

_VOCABULARY: Final = 256
_HEAD_WIDTH: Final = 64
_LORA_RANK: Final = 16


class _Adapted(nn.Module):
    """A linear layer with LoRA's adapter."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base
        self.down = nn.Linear(base.in_features, _LORA_RANK, bias=False)
        self.up = nn.Linear(_LORA_RANK, base.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Any:
        return self.base(x) + self.up(self.down(x))


class _Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm = nn.RMSNorm(width)
        self.attention_in = nn.Linear(width, 3 * width, bias=False)
        self.attention_out = nn.Linear(width, width, bias=False)
        self.mlp_norm = nn.RMSNorm(width)
        self.mlp_in = nn.Linear(width, 6 * width, bias=False)
        self.mlp_out = nn.Linear(3 * width, width, bias=False)

    def add_adapters(self) -> None:
        for name, layer in list(self.named_children()):
            if isinstance(layer, nn.Linear):
                setattr(self, name, _Adapted(layer))

    def forward(self, x: Tensor) -> Any:
        heads = self.attention_in(self.attention_norm(x)).unflatten(-1, (3, -1, _HEAD_WIDTH))
        query, key, value = heads.permute(2, 0, 3, 1, 4)
        mixed = nn.functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.attention_out(mixed.transpose(1, 2).flatten(2))
        gate, hidden = self.mlp_in(self.mlp_norm(x)).chunk(2, -1)
        return x + self.mlp_out(nn.functional.silu(gate) * hidden)


@cache
def _read_text() -> Tensor:
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    return torch.frombuffer(bytearray().join(map(Path.read_bytes, files)), dtype=torch.uint8)


def _get_shard(weight: Tensor) -> Tensor:
    return (weight.to_local() if isinstance(weight, DTensor) else weight).detach()


@dataclass
class GpuSteps(GpuWorkload):
    """Times a step with AdamW: of DDP under autocast, or of FSDP2 with its policy for bfloat16.

    The default model has 369M weights. All kernels are deterministic, so that two launchers can
    give equal weights.
    """

    traits = GpuWorkload.traits._replace(warmup_rounds=3)

    kind: str = "ddp"  # or: fsdp, alone (under autocast, without any communication)
    lora: bool = False
    width: int = 1536
    blocks: int = 12
    batch: int = 16  # sequences of each rank
    length: int = 1024

    def set_up(self) -> None:
        torch.use_deterministic_algorithms(True)
        torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
        torch.manual_seed(self.lora)  # the gather cache still has the weights of the other row
        with torch.device("cuda"):
            self._model = self._wrap(self._create_model())
        self._trained = [weight for weight in self._model.parameters() if weight.requires_grad]
        self._initial = [_get_shard(weight).clone() for weight in self._trained]
        self._optimizer = torch.optim.AdamW(self._trained, 2e-5, fused=True)
        self._generator = torch.Generator().manual_seed(self.rank)
        self._losses: list[float] = []

    def _create_model(self) -> nn.Sequential:
        blocks = [_Block(self.width) for _ in range(self.blocks)]
        head = nn.RMSNorm(self.width), nn.Linear(self.width, _VOCABULARY, bias=False)
        model = nn.Sequential(nn.Embedding(_VOCABULARY, self.width), *blocks, *head)
        if self.lora:
            model.requires_grad_(False)
            for block in blocks:
                block.add_adapters()
        return model

    def _wrap(self, model: nn.Sequential) -> nn.Module:
        if self.kind == "alone":
            return model
        if self.kind == "ddp":
            return nn.parallel.DistributedDataParallel(model)
        # The default of reduce_dtype depends on the version of torch.
        policy = fsdp.MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16)
        for module in (*(each for each in model if isinstance(each, _Block)), model):
            fsdp.fully_shard(module, mp_policy=policy)
        return model

    def prepare_round(self) -> None:
        windows = _read_text().unfold(0, self.length + 1, 1)
        starts = torch.randint(len(windows), (self.batch,), generator=self._generator)
        self._tokens = windows[starts].long().cuda()

    def launch_round(self) -> None:
        with torch.autocast("cuda", torch.bfloat16, enabled=self.kind != "fsdp"):
            logits = self._model(self._tokens[:, :-1])
        targets = self._tokens[:, 1:].flatten()
        loss = nn.functional.cross_entropy(logits.flatten(0, 1).float(), targets)
        loss.backward()
        self._optimizer.step()
        self._optimizer.zero_grad()
        self._losses.append(loss.item())

    def check_round(self) -> int:
        return int(not math.isfinite(self._losses[-1]))

    def read_result(self) -> list[float]:
        """Return this rank's losses, and how far each shard has moved.

        Two ranks add in the same order under any launcher. They also return checksums of the bits.
        """
        shards = list(map(_get_shard, self._trained))
        numbers = [new.dist(old) for new, old in zip(shards, self._initial, strict=True)]
        if self.spec.workers == 2:
            numbers += [shard.view(torch.int32).sum() % 2**52 for shard in shards]
        return [*self._losses, *map(float, numbers)]

    def tear_down(self) -> None:
        torch.use_deterministic_algorithms(False)
        super().tear_down()
