"""Trains a small GPT-2 of transformers, with real computation."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from statistics import mean
from typing import Any, Final, Literal

import torch
import transformers
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

from benchmarks.harness.agreement import count_differences
from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.front_ends import distribute_model
from benchmarks.workloads.gradients import round_like_autocast
from benchmarks.workloads.stopwatch import Stopwatch

STEPS: Final = 5  # consecutive steps in a round
VOCABULARY: Final = 2048
CONTEXT: Final = 16  # tokens of a sequence


def _build_model() -> Any:
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=VOCABULARY,
        n_positions=2 * CONTEXT,
        n_embd=192,
        n_layer=8,
        n_head=4,
        bos_token_id=0,
        eos_token_id=0,
        use_cache=False,
        resid_pdrop=0.0,
        embd_pdrop=0.0,
        attn_pdrop=0.0,
    )
    return transformers.GPT2LMHeadModel(config)


@dataclass
class Gpt2Steps(Workload):
    """Times the mean step, from the sixth on.

    Each round starts from the same weights and has the same batches, so all rounds, ranks and front
    ends must arrive at the same weights.
    """

    traits = Traits(warmup_rounds=1, takes_mean=True)

    batch: int = 1  # sequences of each rank in a step
    lora: int = 0  # the rank of LoRA's adapters; 0 trains all weights
    precision: Literal["fp32", "amp"] = "fp32"  # amp only rounds the matrices' gradients
    accumulate: int = 1  # micro-batches in a step; more than one needs DDP
    fp16_hook: bool = False  # whether DDP has torch's lossy communication hook

    def set_up(self) -> None:
        spec, model = self.spec, _build_model()
        if self.lora:
            import peft

            config = peft.LoraConfig(r=self.lora, fan_in_fan_out=True, init_lora_weights=False)
            model = peft.get_peft_model(model, config)
        self._weights: list[nn.Parameter] = [p for p in model.parameters() if p.requires_grad]
        self._initial = [weight.detach().clone() for weight in self._weights]
        self.nbytes = STEPS * sum(weight.nbytes for weight in self._weights)
        if self.precision == "amp":
            round_like_autocast(model)
        self._model: Any
        self._model, self._optimizer = distribute_model(spec, model, 0.01 / self.accumulate)
        if self.fp16_hook:
            self._model.register_comm_hook(None, fp16_compress_hook)
        self._overlaps = spec.front_end == "cross_barrier"
        is_timed = not self._overlaps and not self.lora  # it would count waits, and frozen layers
        self._watch = Stopwatch(model) if is_timed and self.accumulate == 1 else None
        random = torch.Generator().manual_seed(self.rank)
        shape = STEPS, self.accumulate, self.batch, CONTEXT
        self._batches = torch.randint(VOCABULARY, shape, generator=random)
        self._first: list[float] = []

    @torch.no_grad()
    def prepare_round(self) -> None:
        for weight, initial in zip(self._weights, self._initial, strict=True):
            weight.copy_(initial)

    def time_round(self) -> float:
        steps = [self._time_step(*batches) for batches in self._batches]
        if self._overlaps:
            self._optimizer.flush()
            del steps[0]  # it has waited for no earlier sums
        return mean(steps)

    def _time_step(self, batch: torch.Tensor, *earlier: torch.Tensor) -> float:
        start = time.perf_counter()
        if earlier:
            self._optimizer.zero_grad()
            with self._model.no_sync():
                for part in earlier:
                    self._model(part, labels=part).loss.backward()
        loss = self._model(batch, labels=batch).loss
        if not earlier:
            self._optimizer.zero_grad()
        turned = time.perf_counter()
        loss.backward()
        if self._watch is not None:
            self._watch.record_step(turned)
        self._optimizer.step()
        return time.perf_counter() - start

    def check_round(self) -> int:
        """Count the parameters that have not moved, or not as far as in the first round."""
        result = self.read_result()
        self._first = self._first or result
        idle = sum(not 0 < distance < math.inf for distance in result)
        return idle + count_differences(self._first, result)

    @torch.no_grad()
    def read_result(self) -> list[float]:
        """Return how far each parameter has moved in the last round."""
        return [float(a.dist(b)) for a, b in zip(self._weights, self._initial, strict=True)]

    def read_summary(self) -> dict[str, Any]:
        layers = {"layers": self._watch.list_layers()} if self._watch and self.rank == 0 else {}
        return {"steps": STEPS, **layers}
