"""Trains on the fake CUDA of tests/cuda, whose GPUs are slowed down as much as the link.

A block's computation is a sleeping kernel, so the cores stay free. During the warm-up, neither that
kernel nor the fake NCCL sleeps.
"""

from __future__ import annotations

import ctypes
import gc
import math
import os
import time
import zlib
from dataclasses import dataclass
from importlib import import_module
from typing import Any, ClassVar, Final

import torch
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.distributed.tensor import DTensor

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.sent_bytes import count_sent_bytes

WIDTH: Final = 512
TOKENS: Final = 4  # of each rank in a micro-batch
CYCLES_PER_SECOND: Final = 1.5e9  # of a fake GPU
BYTES_PER_MEGABIT: Final = 1e6 / 8 * 1448 / 1514  # TCP's payload in Ethernet frames
RING_BYTES: Final = {"ddp": 8, "hsdp": 4, "lora": 4, "fsdp": 6, "fsdp1": 6, "zero2": 6, "zero3": 6}
"""What a long ring sends on a link for each weight and micro-batch, by the kind of training."""


class Compute(torch.autograd.Function):
    """Occupies the GPU for a third of some seconds, and for the rest in the backward pass."""

    @staticmethod
    def forward(context: Any, x: Tensor, seconds: float) -> Tensor:
        context.seconds = seconds
        torch.cuda._sleep(int(CYCLES_PER_SECOND * seconds / 3))
        return x.view_as(x)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        torch.cuda._sleep(int(CYCLES_PER_SECOND * context.seconds * 2 / 3))
        return gradient, None


class _Block(nn.Module):
    def __init__(self, *, is_frozen: bool) -> None:
        super().__init__()
        self.seconds = 0.0
        self.bias = nn.Parameter(torch.zeros(WIDTH))
        self.weight = nn.Parameter(0.02 * torch.randn(WIDTH, WIDTH), not is_frozen)

    def forward(self, x: Tensor) -> Any:
        y = nn.functional.linear(x, self.weight, self.bias)
        return x + Compute.apply(y, self.seconds)


def _count_nccl_bytes() -> int:
    """Return what this rank's fake NCCL has sent to other machines, which bypasses the link."""
    count = ctypes.CDLL(None).fake_crossing_bytes
    count.restype = ctypes.c_int64
    return int(count())


def _copy_shard(tensor: Tensor) -> Tensor:
    shard = tensor.to_local() if isinstance(tensor, DTensor) else tensor
    return shard.detach().cpu().double()


@dataclass
class CudaSteps(Workload):
    """Times a step of DDP, FSDP2 or FSDP1 with AdamW. Only the biases of ``lora`` are trained."""

    traits = Traits(warmup_rounds=3)
    width: ClassVar[int] = WIDTH

    kind: str = "fsdp"  # a key of RING_BYTES
    ratio: float = 2.0  # NCCL's time on the link, divided by that of the computation
    microbatches: int = 1  # each of which is reduced
    blocks: int = 12

    def set_up(self) -> None:
        os.environ["MBIT"] = "0"
        seed = zlib.crc32(repr(self.spec.options).encode())  # other rows' weights are still cached
        torch.manual_seed(seed)
        self._blocks = [self._create_block() for _ in range(self.blocks)]
        self._model = self._wrap(nn.Sequential(*self._blocks).cuda())
        self._optimizer = self._create_optimizer()
        self._losses: list[float] = []
        torch.manual_seed(seed + 1 + self.rank)

    def _create_optimizer(self) -> Any:
        trained = [weight for weight in self._model.parameters() if weight.requires_grad]
        return torch.optim.AdamW(trained, 2e-5, fused=True)

    def _create_block(self) -> Any:
        return _Block(is_frozen=self.kind == "lora")

    def _wrap(self, model: nn.Module) -> Any:
        spec = self.spec
        if self.kind == "ddp":
            bucket_mb = self._blocks[0].weight.nbytes / 2**20
            ddp = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=bucket_mb)
            if spec.compression == "bf16":
                ddp.register_comm_hook(None, bf16_compress_hook)
            return ddp
        if self.kind == "fsdp1":
            return fsdp.FullyShardedDataParallel(
                model,
                auto_wrap_policy=ModuleWrapPolicy({type(self._blocks[0])}),
                mixed_precision=fsdp.MixedPrecision(torch.bfloat16),
            )
        sizes = {"shard": spec.workers}
        if self.kind == "hsdp":
            sizes = {"replicate": spec.machines, "shard": spec.per_machine}
        mesh = init_device_mesh("cuda", tuple(sizes.values()), mesh_dim_names=tuple(sizes))
        # The default of reduce_dtype depends on the version of torch.
        policy = fsdp.MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16)
        for module in (*self._blocks, model):
            fsdp.fully_shard(module, mesh=mesh, mp_policy=policy)
        return model

    def end_warm_up(self) -> None:
        os.environ["MBIT"] = f"{self.spec.mbit:g}"  # the fake NCCL reads it in each call
        nbytes = self._count_link_bytes() * WIDTH**2
        for block in self._blocks:
            block.seconds = nbytes / (self.spec.mbit * BYTES_PER_MEGABIT) / self.ratio
        gc.freeze()  # with torch's objects, a full collection would take a large part of a step

    def _count_link_bytes(self) -> float:
        """Return what NCCL sends on a link for each weight and micro-batch."""
        return RING_BYTES[self.kind] * (1 - 1 / self.spec.workers)

    def prepare_round(self) -> None:
        self._batches = torch.randn(self.microbatches, TOKENS, self.width).cuda()
        self._sent, self._sent_by_nccl = count_sent_bytes(), _count_nccl_bytes()

    def time_round(self) -> float:
        start = time.perf_counter()
        self._losses.append(self._take_step().item())
        torch.cuda.synchronize()  # so that no stream works between the rounds
        return time.perf_counter() - start

    def _take_step(self) -> Any:
        self._optimizer.zero_grad()
        for batch in self._batches:
            with torch.autocast("cuda", torch.bfloat16, enabled=self.kind == "ddp"):
                loss = self._compute_loss(batch)
            loss.backward()
        self._optimizer.step()
        return loss

    def _compute_loss(self, batch: Tensor) -> Any:
        return self._model(batch).float().square().mean()

    def check_round(self) -> int:
        if self.round == 1:  # only now does the optimizer's state list ZeRO's master weights
            self._remember_weights()
        return int(not math.isfinite(self._losses[-1]))

    def _remember_weights(self) -> None:
        self._initial = {weight: _copy_shard(weight) for weight in self._optimizer.state}

    def read_details(self) -> dict[str, float]:
        return {
            "link_bytes": count_sent_bytes() - self._sent,
            "nccl_bytes": _count_nccl_bytes() - self._sent_by_nccl,
        }

    def read_summary(self) -> dict[str, float]:
        seconds = self.microbatches * sum(block.seconds for block in self._blocks)
        return {"ratio": self.ratio, "compute_s": seconds}

    def read_result(self) -> list[float]:
        """Return this rank's losses, and the norms of each shard's movement and momentum."""
        norms = []
        for weight, initial in self._initial.items():
            momentum = self._optimizer.state[weight]["exp_avg"]  # shows the gradients' scale
            norms += [_copy_shard(weight).dist(initial), _copy_shard(momentum).norm()]
        return [*self._losses, *map(float, norms)]


@dataclass
class ZeroSteps(CudaSteps):
    """Times a step of DeepSpeed's ZeRO, which overlaps its transfers block by block."""

    traits = Traits(warmup_rounds=5)  # the cache fills later than under FSDP

    kind: str = "zero3"

    def set_up(self) -> None:
        super().set_up()
        block = self.width**2 + self.width
        config = {
            "train_micro_batch_size_per_gpu": TOKENS,
            "gradient_accumulation_steps": self.microbatches,
            "bf16": {"enabled": True},
            "zero_optimization": {
                "stage": int(self.kind.removeprefix("zero")),
                "overlap_comm": True,
                "reduce_bucket_size": block,
                "stage3_prefetch_bucket_size": block,
                # By default, ZeRO-3 would keep so small a model whole.
                "stage3_max_live_parameters": 3 * block,
                "stage3_max_reuse_distance": 0,
            },
        }
        self._model, *_ = import_module("deepspeed").initialize(
            model=self._model, optimizer=self._optimizer, config=config
        )

    def _wrap(self, model: nn.Module) -> Any:
        return model

    def _take_step(self) -> Any:
        for batch in self._batches:
            loss = self._compute_loss(batch.bfloat16())
            self._model.backward(loss)
            self._model.step()
        return loss
