"""The delay of urgent sums while other sums fill the links.

The load consists of several large tensors, which are pushed again as soon as their sums have
arrived. The urgent tensor is small and has the highest priority. Its delay is the time from the
last rank's push until rank 0 has the sum, so it includes the data that is in flight before it.

All ranks run on one machine and share its clock. Each writes the time of its push into the tensor,
and whether it has finished its part of the load; all stop when every rank has. Every element is
checked.
"""

from __future__ import annotations

import threading
import time
from typing import Any

import numpy as np
import torch

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.gradients import count_wrong, draw_gradient, sum_gradients
from gradsum.worker.public import api

LOADS = 6  # times that the load is summed in a round
TENSORS = 8  # tensors of the load
ELEMENTS = 1024  # of the urgent tensor
URGENT = 1 << 20  # its priority
PAUSE = 0.02  # seconds between two urgent sums
WITHIN = 60.0  # seconds for the load to end after the last urgent sum


class Backlog(threading.Thread):
    """Sums all tensors ``rounds`` times, pushing each again as soon as its sum has arrived."""

    def __init__(self, nbytes: int, rounds: int, *, steps: bool = False) -> None:
        """Create the load. ``steps`` marks each round as a step, so the slice size can adapt."""
        super().__init__(daemon=True)
        self._steps = steps
        self._rounds = rounds
        self._tensors = [torch.zeros(nbytes // TENSORS // 4) for _ in range(TENSORS)]
        self._own = draw_gradient(api.rank(), nbytes // TENSORS // 4)
        self._total = sum_gradients(api.size(), nbytes // TENSORS // 4)
        self.wrong = 0
        self.done = False
        self.error: BaseException | None = None

    def run(self) -> None:
        """Run all rounds. ``wrong`` counts the wrong elements."""
        try:
            self._run()
        except BaseException as error:
            self.error = error
        self.done = True

    def _run(self) -> None:
        handles = [self._push(place) for place in range(TENSORS)]
        for number in range(self._rounds):
            for place, tensor in enumerate(self._tensors):
                api.synchronize(handles[place])
                self.wrong += count_wrong(tensor, self._total)
                if number + 1 < self._rounds and not self._steps:
                    handles[place] = self._push(place)
            if self._steps and number + 1 < self._rounds:
                api.mark_step()
                handles = [self._push(place) for place in range(TENSORS)]

    def _push(self, place: int) -> Any:
        self._tensors[place].copy_(self._own)
        return api.push_pull_async_inplace(
            self._tensors[place], average=False, name=f"backlog.{place}", priority=-place
        )


def measure_delays(backlog: Backlog) -> tuple[list[float], int]:
    """Return the latencies of high-priority sums under load, and the number of wrong elements."""
    delays, wrong, number, over = [], 0, 0, False
    own = draw_gradient(api.rank(), ELEMENTS).double()
    expected = sum_gradients(api.size(), ELEMENTS)[1 + api.size() :].double()
    while not over:
        time.sleep(PAUSE)
        mine = own + number % 5
        mine[: 1 + api.size()] = 0.0
        mine[0] = float(backlog.done)
        mine[1 + api.rank()] = time.perf_counter()
        handle = api.push_pull_async(mine, average=False, name="urgent", priority=URGENT)
        total = api.synchronize(handle)
        delays.append(time.perf_counter() - float(total[1 : 1 + api.size()].max()))
        wrong += count_wrong(total[1 + api.size() :], expected + api.size() * (number % 5))
        over, number = total[0] == api.size(), number + 1
    return delays, wrong


class UrgentSums(Workload):
    """Measures the median delay of urgent sums, and its 99th percentile."""

    traits = Traits(warmup_rounds=1)

    def set_up(self) -> None:
        self.nbytes, self._wrong = LOADS * self.spec.nbytes, 0

    def prepare_round(self) -> None:
        """Before the first round, sum the load in steps, between which the slice size adapts."""
        if self.round == 1:
            backlog = Backlog(self.spec.nbytes, 2 * LOADS, steps=True)
            backlog.run()
            self._check_backlog(backlog)

    def time_round(self) -> float:
        backlog = Backlog(self.spec.nbytes, LOADS)
        backlog.start()
        self._delays, wrong = measure_delays(backlog)
        self._wrong += wrong
        backlog.join(WITHIN)
        self._check_backlog(backlog)
        return float(np.median(self._delays))

    def _check_backlog(self, backlog: Backlog) -> None:
        if backlog.error is not None:
            raise backlog.error
        self._wrong += backlog.wrong

    def check_round(self) -> int:
        return self._wrong

    def read_details(self) -> dict[str, float]:
        return {"p99_ms": 1e3 * float(np.percentile(self._delays, 99))}
