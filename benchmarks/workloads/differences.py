"""The speed of the difference coder on bfloat16 weights, in one process."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final, Literal

import numpy as np
import torch

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from gradsum.proto.differences import apply_difference, encode_difference

PIECE: Final = 1 << 20  # bytes
WIDTH: Final = 2
WEIGHT: Final = 0.02  # the standard deviation in large models
UPDATE: Final = 0.3  # that of an AdamW step, in learning rates


@dataclass
class Differences(Workload):
    """Brings a copy of the weights up to date, piece by piece."""

    traits = Traits(warmup_rounds=1)

    operation: Literal["copy", "encode", "apply"] = "copy"
    rate: float = 2e-5  # the learning rate

    def set_up(self) -> None:
        pieces = self.spec.nbytes // PIECE
        weights, update = torch.randn(2, PIECE // WIDTH, generator=torch.manual_seed(0))
        self._old, new = (
            (WEIGHT * weights + UPDATE * rate * update).bfloat16().view(torch.uint8).numpy()
            for rate in (0.0, self.rate)
        )
        self._new, self._base = np.tile(new, (pieces, 1)), np.tile(self._old, (pieces, 1))
        self._bodies = [encode_difference(new, base, WIDTH) for base in self._base]
        self.nbytes = self._new.nbytes

    def prepare_round(self) -> None:
        self._base[:] = self._old

    def time_round(self) -> float:
        start = time.perf_counter()
        for new, base, body in zip(self._new, self._base, self._bodies, strict=True):
            if self.operation == "encode":
                encode_difference(new, base, WIDTH)
            elif self.operation == "apply":
                apply_difference(body, base, WIDTH)
            else:
                base[:] = new
        return time.perf_counter() - start

    def check_round(self) -> int:
        return sum(int(np.count_nonzero(base != self._new[0])) for base in self._base)

    def read_summary(self) -> dict[str, float]:
        return {"bits": 8 * WIDTH * len(self._bodies[0]) / PIECE}
