"""Sums of large tensors, of which every element is verified."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np
import torch

from benchmarks.harness.workload import Workload
from benchmarks.workloads import floor
from benchmarks.workloads.sent_bytes import count_link_bytes
from gradsum.deploy.inspect.bench.contenders import WIRES, Contender, Gradients, gloo
from gradsum.deploy.inspect.bench.payload import Payload, shapes
from gradsum.worker.public import api

BUCKET: Final = 25_000_000  # bytes


@dataclass
class Sum(Workload):
    """Sums a tensor in place without division, or averages the gradient of an optimizer."""

    dtype: str = "float32"
    gradients: bool = False
    asynchronous: bool = False  # makes no blocking call and marks no step
    delay: float = 0.0  # seconds by which rank 0 is late; they are not counted
    deterministic: bool = False  # torch's mode

    def set_up(self) -> None:
        spec = self.spec
        self.nbytes = spec.nbytes
        torch.use_deterministic_algorithms(self.deterministic)
        memory = np.empty(spec.nbytes, np.uint8)
        whole = torch.from_numpy(memory).view(getattr(torch, self.dtype))
        wire = {"float32": "fp32", "bfloat16": "bf16"}[self.dtype]
        self._payload = Payload([len(whole)], self.rank, spec.workers, wire)
        self._tensors: Callable[[], list[torch.Tensor]] = lambda: [whole]
        if spec.system == "floor":
            worker = floor.Worker(os.environ["FLOOR_SERVER"], memory, spec.slice_bytes)
            self._contender = Contender(lambda _: worker.sum_values())
        elif spec.system == "gloo":
            self._contender = Contender(gloo)
        elif self.gradients:
            form = Gradients([len(whole)], WIRES["fp32"])
            self._contender, self._tensors = form.contender, form.tensors
        elif self.asynchronous:
            push = partial(api.push_pull_async_inplace, whole, average=False, name="bench")
            self._contender = Contender(lambda _: api.synchronize(push()))
        else:
            self._contender = Contender(
                lambda _: api.push_pull_inplace(whole, average=False, name="bench"),
                after=api.mark_step,
            )

    def prepare_round(self) -> None:
        self._payload.fill(self._tensors(), self.round)

    def time_round(self) -> float:
        tensors = self._tensors()
        start = time.perf_counter() + self.delay
        if self.delay and self.rank == 0:
            time.sleep(self.delay)
        self._contender.reduce(tensors)
        return time.perf_counter() - start

    def check_round(self) -> int:
        wrong = self._payload.check(self._tensors(), self.round, self._contender.divisor)
        self._contender.after()
        return wrong.elements


@dataclass
class Buckets(Workload):
    """All-reduces buckets of 25 MB through a process group, as DDP does, without computation."""

    precision: str = "fp32"  # see Payload

    def set_up(self) -> None:
        spec, dtype = self.spec, torch.bfloat16 if self.precision == "bf16" else torch.float32
        counts = shapes(spec.nbytes, math.ceil(spec.nbytes / BUCKET), dtype.itemsize)
        self.nbytes = spec.nbytes
        self._buckets = [torch.empty(count, dtype=dtype) for count in counts]
        self._payload = Payload(counts, self.rank, spec.workers, precision=self.precision)
        self._optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))])

    def prepare_round(self) -> None:
        self._payload.fill(self._buckets, self.round)
        self._bytes_before = count_link_bytes()  # no rank has begun to send

    def time_round(self) -> float:
        start = time.perf_counter()
        gloo(self._buckets)  # on the job's backend
        return time.perf_counter() - start

    def check_round(self) -> int:
        self._bytes_after = count_link_bytes()  # all ranks have their sums
        self._optimizer.step()  # the backend counts steps by it
        return self._payload.check(self._buckets, self.round).elements

    def read_details(self) -> dict[str, float]:
        return {"two_way_bytes": self._bytes_after - self._bytes_before}
