"""The bytes that fine-tuning a pretrained model sends, as a share of a ring's, in one process.

The process computes the gradients of every rank, and encodes them as the demo does. All layouts of
machines reuse these gradients. Only the transformer's blocks are trained and counted: embeddings
are half of this model but little of a large one, and few tokens would leave rows of zeros in them.
"""

from __future__ import annotations

import copy
import time
from dataclasses import dataclass
from itertools import product
from pydoc_data.topics import topics
from typing import Any, Final

import torch
import transformers
from torch import Tensor

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.bits import MODEL
from gradsum.examples.link_bytes import Traffic, sum_on_servers
from gradsum.examples.shard_bytes import ShardLinks, list_trained

SLICE_BYTES: Final = 256 << 10
LORA_RANK: Final = 16

ByBlock = list[list[Tensor]]


@dataclass
class _FineTuning(Workload):
    """Its summary has the share for each layout, such as ``4x8`` for 4 machines of 8 GPUs."""

    traits = Traits(warmup_rounds=0, deadline=1500.0)

    machines: tuple[int, ...] = (2, 3, 4)
    gpus: tuple[int, ...] = (1, 8)  # on each machine
    tokens: int = 32  # of each rank: most processors emulate bfloat16 slowly

    def set_up(self) -> None:
        torch.manual_seed(0)
        self._model: Any = transformers.AutoModelForCausalLM.from_pretrained(MODEL)  # no dropout
        self._model.requires_grad_(False).transformer.h.requires_grad_(True)
        text = " ".join(" ".join(topics.values()).split())
        ids = transformers.AutoTokenizer.from_pretrained(MODEL)(text, verbose=False)["input_ids"]
        passages = torch.tensor(ids).unfold(0, self.tokens, self.tokens)
        self._batches = iter(passages[torch.randperm(len(passages))].split(1))
        self._ranks = max(self.machines) * max(self.gpus)
        self._shares: dict[str, float] = {}
        self._wrong = 0

    def _compute_gradients(self, model: Any) -> ByBlock:
        """Return the gradients for a new passage. A model in float32 runs under autocast."""
        batch = next(self._batches)
        with torch.autocast("cpu", torch.bfloat16, enabled=model.dtype == torch.float32):
            loss = model(batch, labels=batch).loss
        self._wrong += not loss.isfinite()
        gradients = iter(torch.autograd.grad(loss, list_trained(model)))
        return [[next(gradients) for _ in list_trained(block)] for block in model.transformer.h]

    def check_round(self) -> int:
        return self._wrong

    def read_summary(self) -> dict[str, float]:
        return self._shares


@dataclass
class DdpShares(_FineTuning):
    """DDP under autocast. Only the layouts that begin with ``last_`` divide last."""

    def time_round(self) -> float:
        start = time.perf_counter()
        gradients = [_narrow(self._compute_gradients(self._model)) for _ in range(self._ranks)]
        for machines, gpus in product(self.machines, self.gpus):
            ranks, layout = machines * gpus, f"{machines}x{gpus}"
            power = 1 << (ranks - 1).bit_length()
            shares = {n: count_ddp_share(gradients[:ranks], gpus, n) for n in {ranks, power}}
            self._shares |= {layout: shares[ranks], f"last_{layout}": shares[power]}
        return time.perf_counter() - start


def _narrow(gradients: ByBlock) -> ByBlock:
    """Save memory: return those gradients in bfloat16 that lose no bit by it."""
    return [
        [each.bfloat16() if each.bfloat16().float().equal(each) else each for each in block]
        for block in gradients
    ]


def count_ddp_share(gradients: list[ByBlock], gpus: int, divisor: int) -> float:
    """Return gradsum's bytes over a ring's, for each rank's gradients. A block is a bucket."""
    traffic = Traffic()
    for buckets in zip(*gradients, strict=True):
        sizes = [gradient.numel() for gradient in buckets[0]]
        sums = torch.zeros(len(buckets) // gpus, sum(sizes))
        for rank, bucket in enumerate(buckets):
            for total, gradient in zip(sums[rank // gpus].split(sizes), bucket, strict=True):
                total.add_(gradient.flatten().float() * (1 / divisor))  # as DDP divides
        sum_on_servers(list(sums), traffic, SLICE_BYTES)
    return (traffic.pushes + traffic.sums) / traffic.ring


@dataclass
class FsdpShares(_FineTuning):
    """FSDP2 with weights and sums in bfloat16, and master weights in float32."""

    lora: bool = False
    steps: int = 10  # before the counted one, on one rank's batch each
    rate: float = 1.2e-4  # moves these weights of 0.12 as 2e-5 moves weights of 0.02

    def set_up(self) -> None:
        super().set_up()
        if self.lora:
            import peft

            config = peft.LoraConfig(r=LORA_RANK, target_modules="all-linear", fan_in_fan_out=True)
            self._model = peft.get_peft_model(self._model, config).get_base_model()

    def _update_weights(self, optimizer: torch.optim.Optimizer, gradients: ByBlock) -> None:
        flat = [gradient for block in gradients for gradient in block]
        for weight, gradient in zip(list_trained(self._model), flat, strict=True):
            weight.grad = gradient.float().contiguous()
        optimizer.step()
        optimizer.zero_grad()

    def time_round(self) -> float:
        start = time.perf_counter()
        optimizer = torch.optim.AdamW(list_trained(self._model), self.rate, fused=True)
        previous = current = copy.deepcopy(self._model).bfloat16()
        for _ in range(self.steps):
            self._update_weights(optimizer, self._compute_gradients(current))
            previous, current = current, copy.deepcopy(self._model).bfloat16()
        gradients = [self._compute_gradients(current) for _ in range(self._ranks)]
        for machines, gpus in product(self.machines, self.gpus):
            links = ShardLinks(machines, gpus)
            for block in 3 * list(previous.transformer.h):  # earlier steps have filled the caches
                links.gather_weights(list(block.parameters()))
            links.reset_counts()
            share = self._count_share(links, list(current.transformer.h), gradients[: links.ranks])
            self._shares[f"{machines}x{gpus}"] = share
        return time.perf_counter() - start

    def _count_share(self, links: ShardLinks, blocks: list[Any], gradients: list[ByBlock]) -> float:
        """Return gradsum's bytes over a ring's in one step."""
        for block in (*blocks, *reversed(blocks)):
            links.gather_weights(list(block.parameters()))
        for by_rank in zip(*gradients, strict=True):
            links.average_gradients(by_rank)
        return links.sent / links.ring


@dataclass
class Zero2Shares(FsdpShares):
    """ZeRO-2, which all-reduces the gradients in bfloat16, and then gathers the weights once."""

    def _count_share(self, links: ShardLinks, blocks: list[Any], gradients: list[ByBlock]) -> float:
        for block in blocks:
            links.gather_weights(list(block.parameters()))
        traffic = Traffic()
        for by_rank in zip(*gradients, strict=True):
            sums: list[Tensor] = []
            for rank, own in enumerate(by_rank):
                bucket = torch.cat([gradient.flatten() for gradient in own]) / links.ranks
                if rank % links.gpus:
                    sums[-1] += bucket  # rounds, as NCCL does with --local group
                else:
                    sums.append(bucket)
            sum_on_servers(sums, traffic, SLICE_BYTES)
        return (links.sent + traffic.pushes + traffic.sums) / (links.ring + traffic.ring)
