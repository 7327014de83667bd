"""The bits that the gradients of a pretrained model take on a link, in one process."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any, Final, cast

import torch
import transformers

from benchmarks.harness.spec import ROOT, Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.gradients import round_like_autocast
from gradsum.proto.condensing import EVERYTHING, condense
from gradsum.proto.dtypes import CODES

MODEL: Final = "distilbert/distilgpt2"
RANKS: Final = 4
SLICE: Final = 1 << 18  # elements


def count_bits(values: torch.Tensor, ranks: int) -> float:
    """Return the bits for each float32 number, if its slices are condensed."""
    nbytes = 0
    for part in values.split(SLICE):
        body = condense(part.numpy().data.cast("B"), CODES["float32"], ranks, EVERYTHING)
        nbytes += part.nbytes if body is None else memoryview(cast(bytes, body)).nbytes
    return 8 * nbytes / len(values)


@dataclass
class GradientBits(Workload):
    """Counts the bits per number of a push and of sums of 2 and 4. Each rank has its own text."""

    traits = Traits(warmup_rounds=0, deadline=600.0)

    autocast: bool = False  # otherwise the gradients are only rounded, as in the rows with "amp"
    tokens: int = 16  # of each rank: most processors emulate bfloat16 slowly

    def set_up(self) -> None:
        self._model: Any = transformers.AutoModelForCausalLM.from_pretrained(MODEL)
        if not self.autocast:
            round_like_autocast(self._model)
        text = " ".join((ROOT / "LICENSE").read_text("utf-8").split()[100:600])
        ids = transformers.AutoTokenizer.from_pretrained(MODEL)(text)["input_ids"]
        self._batches = torch.tensor(ids[: RANKS * self.tokens]).view(RANKS, 1, self.tokens)

    def _compute_gradient(self, batch: torch.Tensor) -> torch.Tensor:
        self._model.zero_grad()
        with torch.autocast("cpu", torch.bfloat16, enabled=self.autocast):
            loss = self._model(batch, labels=batch).loss
        loss.backward()
        return torch.cat([weight.grad.flatten() for weight in self._model.parameters()])

    def time_round(self) -> float:
        start = time.perf_counter()
        self._total = self._compute_gradient(self._batches[0]) / RANKS  # as DDP divides
        self._bits = {"push": count_bits(self._total, RANKS)}
        for count, batch in enumerate(self._batches[1:], 2):
            self._total += self._compute_gradient(batch) / RANKS
            if count in (2, 4):
                self._bits[f"sum_of_{count}"] = count_bits(self._total, RANKS)
        return time.perf_counter() - start

    def check_round(self) -> int:
        return int((~self._total.isfinite()).sum())

    def read_summary(self) -> dict[str, float]:
        return self._bits
