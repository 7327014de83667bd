"""A sum in the background while rank 0's training thread is busy.

On a GPU the training thread does not sleep: it launches kernels, or runs Python. Here it has a core
to itself, and the rest of the job has another, so that it competes only for the GIL.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, Literal

import psutil
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.harness.cores import choose_cores
from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.gradients import count_wrong, draw_gradient, sum_gradients
from gradsum.worker.public import api

ALONE: Final = 0.1  # seconds for which the thread's speed is measured without a sum
IDLE_SUMS: Final = 20  # blocking sums before the first round, in which the slice size adapts
TOLERANCES: Final = {"none": 1e-5, "int8": 0.1}  # of an element, by compression


def measure_speed(work: Callable[[], object], is_done: Callable[[], bool]) -> float:
    """Repeat ``work`` until ``is_done``, and return the repetitions per second."""
    count, start = 0, time.perf_counter()
    while not is_done():
        work()
        count += 1
    return count / (time.perf_counter() - start)


def _create_work(kind: str) -> Callable[[], object]:
    if kind == "python":
        return lambda: sum(i * i for i in range(20_000))
    blocks = (nn.Sequential(nn.Linear(8, 8), nn.LayerNorm(8), nn.GELU()) for _ in range(8))
    net, inputs = nn.Sequential(*blocks), torch.randn(2, 8)
    return lambda: net(inputs).sum().backward()


@dataclass
class BusySum(Workload):
    """Sums one tensor asynchronously. Rank 0 works meanwhile, and the others wait."""

    traits = Traits(awaits_slice_size=False)  # it lets the size adapt beside an idle thread

    beside: Literal["python", "launches"] = "python"

    def set_up(self) -> None:
        self.nbytes = self.spec.nbytes
        self._own = draw_gradient(self.rank, self.nbytes // 4)
        self._total = sum_gradients(self.spec.workers, self.nbytes // 4)
        self._tensor = self._own.clone()
        self._work = _create_work(self.beside)
        self._alone, self._beside = 1.0, 0.0

    def prepare_round(self) -> None:
        if self.round == 1 and self.spec.system == "gradsum":
            for _ in range(IDLE_SUMS):
                api.push_pull_inplace(
                    self._tensor, average=False, name="bench", compression=self.spec.compression
                )
        torch.mul(self._own, self._choose_factor(), out=self._tensor)
        if self.rank == 0:
            self._pin_threads()
            end = time.perf_counter() + ALONE
            self._alone = measure_speed(self._work, lambda: time.perf_counter() > end)

    def _choose_factor(self) -> int:
        return 1 + self.round % 7

    def _pin_threads(self) -> None:
        """Give this thread its own core, and move away the threads that have inherited it."""
        own, shared = choose_cores(os.getppid())
        for thread in psutil.Process().threads():
            with suppress(ProcessLookupError):
                is_own = thread.id == threading.get_native_id()
                os.sched_setaffinity(thread.id, {own if is_own else shared})

    def time_round(self) -> float:
        start = time.perf_counter()
        is_done, wait = self._start_sum()
        if self.rank == 0:
            self._beside = measure_speed(self._work, is_done)
        wait()
        return time.perf_counter() - start

    def _start_sum(self) -> tuple[Callable[[], bool], Callable[[], object]]:
        if self.spec.system == "gloo":
            work = dist.all_reduce(self._tensor, async_op=True)
            return work.is_completed, work.wait
        handle = api.push_pull_async_inplace(
            self._tensor, average=False, name="bench", compression=self.spec.compression
        )
        return partial(api.poll, handle), partial(api.synchronize, handle)

    def check_round(self) -> int:
        tolerance = TOLERANCES[self.spec.compression]
        return count_wrong(self._tensor / self._choose_factor(), self._total, tolerance)

    def read_details(self) -> dict[str, float]:
        return {"kept": self._beside / self._alone}
