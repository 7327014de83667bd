"""Steps of gradsum.Pipeline, of other pipelines and of DDP, on real and on emulated devices.

All systems start from the same weights and train on the same global batches, so their losses must
agree at every step. Emulated devices sleep.
"""

from __future__ import annotations

import importlib
import math
import time
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Literal, NamedTuple

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

import gradsum
from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.peers import import_deepspeed
from gradsum.examples import char_transformer, digits

Batch = tuple[Tensor, Tensor]
# Trains on a global batch. The results of all ranks add up to its mean loss.
Step = Callable[[Tensor, Tensor], float]

EMULATED_BLOCKS, EMULATED_WIDTH, EMULATED_MICROBATCH = 32, 64, 8


class Device(NamedTuple):
    """The nominal float32 speed and the memory of a GPU."""

    tflops: float
    gigabytes: int


# HetPipe's cluster has equal numbers of TITAN RTX, TITAN V, Quadro P4000 and GeForce RTX 2060.
CLUSTER = (Device(16.3, 24), Device(14.9, 12), Device(5.3, 8), Device(6.5, 6))
BLOCK_TERAFLOP = 0.008  # of one sample
MODEL_GIGABYTES = 7  # fits all but the RTX 2060, like HetPipe's ResNet-152


class EmulatedBlock(nn.Module):
    """A small residual block that sleeps per sample: one third forward, two thirds backward."""

    def __init__(self, seconds_per_sample: float) -> None:
        super().__init__()
        self.seconds_per_sample = seconds_per_sample
        self.linear = nn.Linear(EMULATED_WIDTH, EMULATED_WIDTH)

    def forward(self, hidden: Tensor) -> Tensor:
        seconds = self.seconds_per_sample * len(hidden)
        time.sleep(seconds / 3)
        update = self.linear(hidden).tanh()
        if update.requires_grad:
            update.register_hook(lambda _: time.sleep(2 * seconds / 3))
        return hidden.add(update, alpha=0.2)


def build_classifier(seconds_per_sample: float) -> nn.Sequential:
    """Build a digit classifier whose blocks take the given time on this rank."""
    torch.manual_seed(0)
    blocks = (EmulatedBlock(seconds_per_sample) for _ in range(EMULATED_BLOCKS))
    return nn.Sequential(*blocks, nn.Linear(EMULATED_WIDTH, 10))


def build_transformer(width: int) -> nn.Sequential:
    """Build a character transformer whose first three modules are half of the work."""
    torch.manual_seed(0)
    letters = len(char_transformer.ALPHABET)
    blocks = (char_transformer.Block(width, heads=4) for _ in range(4))
    return nn.Sequential(nn.Embedding(letters, width), *blocks, nn.Linear(width, letters))


def make_optimizer(parameters: Iterable[Tensor]) -> torch.optim.Optimizer:
    """Create SGD, which unlike Adam shows a wrongly scaled gradient in the loss."""
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


def compute_loss(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross-entropy over all samples or tokens."""
    return F.cross_entropy(logits.flatten(0, -2), targets.flatten())


def draw_digits(size: int, generator: torch.Generator) -> Batch:
    """Draw a global batch of flattened images."""
    data = digits.Data()
    rows = torch.randint(len(data.labels), (size,), generator=generator)
    return data.images[rows].flatten(1), data.labels[rows]


def build_pipeline(model: nn.Module, example: Batch, **options: Any) -> Any:
    """Cut the model with gradsum."""
    return gradsum.Pipeline(model, make_optimizer, example=example, loss_fn=compute_loss, **options)


def make_step(pipe: Any) -> Step:
    """Return the step of a gradsum pipeline, in which each replica trains on its part."""

    def step(inputs: Tensor, targets: Tensor) -> float:
        own = [tensor.chunk(pipe.replicas)[pipe.replica] for tensor in (inputs, targets)]
        return float(pipe.step(*own)) / gradsum.size()

    return step


def make_shared_step(pipe: Any) -> Step:
    """Like ``make_step``, with the shares of the pipeline's plan."""
    bounds = list(accumulate(pipe.plan.shares, initial=0.0))[pipe.replica : pipe.replica + 2]

    def step(inputs: Tensor, targets: Tensor) -> float:
        rows = slice(*(round(len(inputs) * bound) for bound in bounds))
        return float(pipe.step(inputs[rows], targets[rows])) / gradsum.size()

    return step


def build_torch(model: nn.Sequential, microbatches: int) -> Step:
    """Run the halves of the model with torch's 1F1B schedule, without collecting the outputs."""
    pipelining = importlib.import_module("torch.distributed.pipelining")
    rank, middle = dist.get_rank(), len(model) // 2
    half = model[middle:] if rank else model[:middle]
    stage = pipelining.PipelineStage(half, rank, 2, torch.device("cpu"))
    schedule = pipelining.Schedule1F1B(stage, microbatches, loss_fn=compute_loss)
    optimizer = make_optimizer(half.parameters())

    def step(inputs: Tensor, targets: Tensor) -> float:
        losses: list[Tensor] = []
        if rank == 0:
            schedule.step(inputs)
        else:
            schedule.step(target=targets, losses=losses, return_outputs=False)
        optimizer.step()
        optimizer.zero_grad()
        return sum(loss.item() for loss in losses) / microbatches

    return step


def build_deepspeed(model: nn.Sequential, microbatches: int, microbatch_size: int) -> Step:
    """Run the halves of the model with DeepSpeed, without ZeRO, clipping or recomputation."""
    deepspeed = import_deepspeed()
    deepspeed.init_distributed("gloo")
    module = deepspeed.PipelineModule(
        list(model), num_stages=2, loss_fn=compute_loss, partition_method="uniform"
    )
    config = {
        "train_micro_batch_size_per_gpu": microbatch_size,
        "gradient_accumulation_steps": microbatches,
        "gradient_clipping": 0.0,
    }
    optimizer = make_optimizer(module.parameters())
    engine, *_ = deepspeed.initialize(model=module, optimizer=optimizer, config=config)

    def step(inputs: Tensor, targets: Tensor) -> float:
        parts = zip(inputs.chunk(microbatches), targets.chunk(microbatches), strict=True)
        return float(engine.train_batch(parts)) / 2

    return step


def build_ddp(model: nn.Module, shares: Sequence[float]) -> Step:
    """Run DDP over Gloo, with the batch split in proportion to the ranks' ``shares``."""
    ddp, rank = nn.parallel.DistributedDataParallel(model), dist.get_rank()
    optimizer = make_optimizer(model.parameters())
    bounds = [total / sum(shares) for total in accumulate(shares, initial=0.0)][rank : rank + 2]

    def step(inputs: Tensor, targets: Tensor) -> float:
        rows = slice(*(round(len(inputs) * bound) for bound in bounds))
        loss = compute_loss(ddp(inputs[rows]), targets[rows]) * len(inputs[rows]) / len(inputs)
        torch.autograd.backward(loss * len(shares))
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return step


class GlobalBatchStep(Workload):
    """Trains on one global batch, which is the same on all ranks."""

    traits = Traits(warmup_rounds=1, tolerance=1e-4)

    @abstractmethod
    def draw_batch(self, generator: torch.Generator) -> Batch:
        """Return a global batch."""

    @abstractmethod
    def build_step(self, example: Batch) -> Step:
        """Return the training step of this job's system."""

    def set_up(self) -> None:
        self._losses: list[float] = []
        self._random = torch.Generator().manual_seed(0)
        self._step = self.build_step(self.draw_batch(torch.Generator().manual_seed(0)))

    def prepare_round(self) -> None:
        self._batch = self.draw_batch(self._random)

    def time_round(self) -> float:
        start = time.perf_counter()
        self._loss = self._step(*self._batch)
        return time.perf_counter() - start

    def check_round(self) -> int:
        self._losses.append(sum(self.gather_values(self._loss)))
        return int(not math.isfinite(self._losses[-1]))

    def read_result(self) -> list[float]:
        return self._losses


@dataclass
class EqualStages(GlobalBatchStep):
    """Cuts a transformer in half, with real computation."""

    builder: Literal["gradsum", "torch", "deepspeed"] = "gradsum"
    width: int = 256
    length: int = 128  # tokens of a sequence
    microbatches: int = 8
    sequences: int = 2  # in a micro-batch

    def set_up(self) -> None:
        self._text = char_transformer.read_text()
        super().set_up()

    def draw_batch(self, generator: torch.Generator) -> Batch:
        size = self.microbatches * self.sequences
        rows = char_transformer.draw_batch(self._text, size, self.length, generator)
        return rows[:, :-1].contiguous(), rows[:, 1:].contiguous()

    def build_step(self, example: Batch) -> Step:
        model, count = build_transformer(self.width), self.microbatches
        if self.builder == "torch":
            return build_torch(model, count)
        if self.builder == "deepspeed":
            return build_deepspeed(model, count, self.sequences)
        return make_step(build_pipeline(model, example, stages=2, microbatches=count, cut=[3]))


@dataclass
class SlowDevice(GlobalBatchStep):
    """Runs two stages on emulated devices, of which the second is three times slower."""

    even: bool = False  # whether the cut is in the middle, and not measured
    microbatches: int = 8

    def draw_batch(self, generator: torch.Generator) -> Batch:
        return draw_digits(self.microbatches * EMULATED_MICROBATCH, generator)

    def build_step(self, example: Batch) -> Step:
        model = build_classifier(0.001 * (1, 3)[self.rank])
        cut = [EMULATED_BLOCKS // 2] if self.even else None
        pipe = build_pipeline(model, example, stages=2, microbatches=self.microbatches, cut=cut)
        return make_step(pipe)


@dataclass
class MixedCluster(GlobalBatchStep):
    """Runs pipelines on all emulated devices of HetPipe's cluster, or DDP on its first kinds."""

    replicas: int = 2  # devices of each kind
    microbatches: int = 16
    by_speed: bool = False  # whether DDP's batches are sized by speed
    auto: bool = False  # whether gradsum chooses the pipelines

    def draw_batch(self, generator: torch.Generator) -> Batch:
        return draw_digits(self.replicas * self.microbatches * EMULATED_MICROBATCH, generator)

    def build_step(self, example: Batch) -> Step:
        devices = CLUSTER[: self.spec.workers // self.replicas] * self.replicas
        model = build_classifier(BLOCK_TERAFLOP / devices[self.rank].tflops)
        if self.spec.system == "gloo":
            return build_ddp(model, [device.tflops if self.by_speed else 1.0 for device in devices])
        state_bytes = 3 * sum(weight.nbytes for weight in model.parameters())  # grad and momentum
        memory = state_bytes * devices[self.rank].gigabytes // MODEL_GIGABYTES
        if self.auto:
            return make_shared_step(build_pipeline(model, example, stages="auto", memory=memory))
        inputs, targets = (tensor.chunk(self.replicas)[0] for tensor in example)
        pipe = build_pipeline(
            model,
            (inputs, targets),
            stages=len(CLUSTER),
            grouping="equal",
            microbatches=self.microbatches,
            memory=memory,
        )
        return make_step(pipe)

    def read_summary(self) -> dict[str, float]:
        """Return the seconds of a step in which all devices of the cluster are always busy."""
        work = self.microbatches * EMULATED_MICROBATCH * EMULATED_BLOCKS * BLOCK_TERAFLOP
        return {"limit": work / sum(device.tflops for device in CLUSTER)}


@dataclass
class FrozenHalf(GlobalBatchStep):
    """Runs two stages on equal emulated devices, or two replicas with half the blocks frozen."""

    microbatches: int | Literal["auto"] = "auto"
    frozen: bool = False
    batch: int = 48
    seconds: float = 0.001  # of a block for one sample

    def draw_batch(self, generator: torch.Generator) -> Batch:
        return draw_digits(self.batch, generator)

    def build_step(self, example: Batch) -> Step:
        model, half = build_classifier(self.seconds), EMULATED_BLOCKS // 2
        self._pipe = build_pipeline(model, example, cut=[half], microbatches=self.microbatches)
        step = make_step(self._pipe)
        for _ in range(19 if self.microbatches == "auto" else 0):  # until the search has ended
            step(*example)
        if self.frozen:
            model[:half].requires_grad_(False)
            self._pipe.rebalance(half, stages=1, microbatches=1)
        return step

    def time_round(self) -> float:
        self._elapsed = super().time_round()
        return self._elapsed

    def read_details(self) -> dict[str, float]:
        idle = 1 - self.batch * self.seconds * EMULATED_BLOCKS / 2 / self._elapsed
        return {} if self.frozen else {"microbatches": self._pipe.microbatches, "bubble": idle}

    def read_result(self) -> list[float]:
        """Return nothing, since the search and the frozen blocks change the losses."""
        return []
