"""Trains VGG-16 on four machines of the scale model. benchmarks/scale/vgg.py has the setting."""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

from benchmarks.harness.errors import Failed
from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.scale import vgg
from benchmarks.scale.blocks import Passes
from benchmarks.scale.gradsum_charges import charge_optimizer, sum_on_gpus
from benchmarks.scale.ledger import Ledger, is_close
from benchmarks.scale.resources import Resources
from benchmarks.scale.vgg_model import create_layers
from benchmarks.workloads.scaled_steps import count_bus_bytes
from benchmarks.workloads.sent_bytes import count_sent_bytes
from gradsum.worker.public import api, wrappers

WARMUP_ROUNDS: Final = 4
LEARNING_RATE: Final = 0.01


@cache
def _install_charges(system: str) -> Resources:
    resources = Resources()
    if system == "gradsum":
        charge_optimizer(resources)
    return resources


@dataclass
class VggSteps(Workload):
    """Times a step in seconds of the full size. Its details have those of each resource.

    The front end ``optimizer`` sums as with ``local=group``, and ``cross_barrier`` as through the
    relay. Without a process group, the former crosses the barrier too. A round lasts from the end
    of one forward pass to that of the next. No sum is in flight there, even with
    ``cross_barrier``, so nothing advances between the rounds.
    """

    traits = Traits(warmup_rounds=WARMUP_ROUNDS, deadline=900, repeats_nccl=True)

    computes: bool = True  # otherwise the passes take no time, and only the sums remain

    def prepare_process(self) -> None:
        _install_charges(self.spec.system)

    def set_up(self) -> None:
        os.environ["MBIT"] = "0"  # the fake NCCL takes no time of its own
        spec = self.spec
        self._resources = _install_charges(spec.system)
        self._resources.is_timed = False
        self._uses_relay = spec.front_end == "cross_barrier"
        self._stretch = vgg.UNSTRETCHED_MBIT / spec.timed_mbit
        self._costs = vgg.list_costs(
            uses_relay=self._uses_relay, has_cpu_servers=spec.servers > 0, computes=self.computes
        )
        self._layers = create_layers(Passes(self._resources), self.rank)
        self._model: nn.Module = nn.Sequential(*self._layers)
        self._optimizer: Any = torch.optim.SGD(self._model.parameters(), LEARNING_RATE)
        self._distribute()
        self._input = torch.ones((), device="cuda")
        self._loss = self._model(self._input)
        gc.freeze()

    def _distribute(self) -> None:
        if self.spec.system == "nccl":  # no gradient waits for others to fill a bucket
            self._model = nn.parallel.DistributedDataParallel(self._model, bucket_cap_mb=1e-6)
            self._model.register_comm_hook(None, self._reduce_bucket)
            return
        api.init()
        if self._uses_relay:
            self._optimizer = wrappers.DistributedOptimizer(
                self._optimizer, model=self._model, cross_barrier=True
            )
            return
        with sum_on_gpus(vgg.SCALE):
            self._optimizer = wrappers.DistributedOptimizer(
                self._optimizer, model=self._model, cross_barrier=not self.spec.process_group
            )

    def _reduce_bucket(self, group, bucket):  # type: ignore[no-untyped-def]
        # DDP would refuse postponed annotations.
        with torch.cuda.stream(self._resources.start_work("ring", bucket.buffer().nbytes)):
            return allreduce_hook(group, bucket)

    def end_warm_up(self) -> None:
        self._idle_seconds = self._seconds
        self._resources.is_timed = True

    def time_round(self) -> float:
        expected = vgg.expect_bytes(self.spec.system, uses_relay=self._uses_relay)
        self._ledger = Ledger(self._costs, expected, vgg.SCALE * self._stretch)
        self._resources.ledger = self._ledger
        copied = count_bus_bytes()
        sent = count_sent_bytes()
        start = time.perf_counter()
        (self._loss * self.round).backward()  # so that the sum of another step would be noticed
        self._optimizer.step()
        self._optimizer.zero_grad()
        self._loss = self._model(self._input)
        torch.cuda.synchronize()
        self._seconds = (time.perf_counter() - start) / self._stretch
        self._copied = count_bus_bytes() - copied
        self._sent = count_sent_bytes() - sent
        self._resources.ledger = None
        return self._seconds

    def check_round(self) -> int:
        if self.round >= WARMUP_ROUNDS and (faults := list(self._list_faults())):
            remedy = "make the charges of benchmarks/scale follow the code that does this work"
            raise Failed(f"VGG-16 with {self.spec.system}: {'; '.join(faults)}; {remedy}")
        return 0  # the weights are compared with NCCL's at the end

    def _list_faults(self) -> Iterator[str]:
        """Compare the charges with their formulas, and with the counters of the emulation."""
        seen = self._ledger.seen
        yield from self._ledger.list_faults()
        for charge, nbytes in self._copied.items():
            if not is_close(seen[charge], nbytes):
                yield f"the charge {charge!r} saw {seen[charge]:,} of {nbytes:,} copied bytes"
        least = 0.75 * vgg.MODEL_BYTES  # float32 without zeros does not condense that far
        if self.spec.system == "gradsum" and self._sent < least:
            yield f"only {self._sent:,} bytes crossed the link"

    def read_details(self) -> dict[str, float]:
        busy = self._ledger.sum_busy_times()
        if self.spec.system == "gradsum":
            busy["link"] = self._sent * 8e-6 / self.spec.timed_mbit
        return {f"{name}_ms": 1e3 * seconds / self._stretch for name, seconds in busy.items()}

    def read_summary(self) -> dict[str, float]:
        return {"idle_ms": 1e3 * self._idle_seconds}

    def read_result(self) -> list[float]:
        """Return the norm of each weight and bias, and its product with this rank's gradient."""
        values = []
        for layer in self._layers:
            for weight, gradient in zip((layer.weight, layer.bias), layer.gradients, strict=True):
                moved = weight.detach().cpu().double()
                values += [moved.norm(), (moved * gradient.cpu()).sum()]
        return list(map(float, values))
