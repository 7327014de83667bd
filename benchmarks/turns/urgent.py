"""The workload of benchmarks/urgent.py: small urgent sums while large ones fill the link."""

from __future__ import annotations

from typing import Final

import numpy as np

from benchmarks import urgent
from benchmarks.turns.spec import Spec
from benchmarks.turns.workloads import Workload

LOADS: Final = 6  # times that the load is summed in a round


class UrgentSums(Workload):
    """Measures the median delay of urgent sums, and its 99th percentile."""

    def __init__(self, spec: Spec) -> None:
        self.nbytes = LOADS * spec.nbytes
        self._load = spec.nbytes
        self._delays: list[float] = []
        self._wrong = 0

    def prepare_round(self) -> None:
        """Before the first round, sum the load in steps, between which the slice size adapts."""
        if not self._delays:
            backlog = urgent.Backlog(self._load, 2 * LOADS, steps=True)
            backlog.run()
            self._check_backlog(backlog)

    def time_round(self) -> float:
        backlog = urgent.Backlog(self._load, LOADS)
        backlog.start()
        self._delays, wrong = urgent.measure(backlog)
        self._wrong += wrong
        backlog.join(urgent.WITHIN)
        self._check_backlog(backlog)
        return float(np.median(self._delays))

    def _check_backlog(self, backlog: urgent.Backlog) -> None:
        if backlog.error is not None:
            raise backlog.error
        self._wrong += backlog.wrong

    def check_round(self) -> int:
        return self._wrong

    def read_details(self) -> dict[str, float]:
        return {"p99": float(np.percentile(self._delays, 99))}
