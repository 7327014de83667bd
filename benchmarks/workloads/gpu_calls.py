"""Times one kind of collective on real GPUs, or copies over their bus, and verifies the results."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.workloads.gpu_workload import GpuWorkload

_GRID: Final = 2.0**-20  # sums of its multiples are exact in float32 while they are below 16


@dataclass
class GpuCalls(GpuWorkload):
    """Makes ``calls`` calls, whose largest tensors together have the job's ``nbytes``.

    Their values have the bits of bfloat16, and are new in each round unless they are repeated.
    Sums in bfloat16 are exact only for two ranks.
    """

    call: str = "sum"  # or: small, gather, regather, scatter, to-all
    dtype: str = "bfloat16"
    calls: int = 5

    def set_up(self) -> None:
        self.nbytes = self.spec.nbytes
        self._dtype = getattr(torch, self.dtype)
        size = self.spec.workers
        self._share = self.nbytes // self.calls // self._dtype.itemsize // size

    def _draw(self, rank: int, number: int) -> Tensor:
        """Return the input of a rank's call, with a row for each rank."""
        version = 0 if self.call == "regather" else self.round
        seed = (version * self.calls + number) * self.spec.workers + rank
        generator = torch.Generator("cuda").manual_seed(seed)
        values = torch.randn(self.spec.workers, self._share, generator=generator, device="cuda")
        return values.mul_(1e-3 / _GRID).round_().mul_(_GRID).bfloat16().to(self._dtype)

    def _combine(self, inputs: Sequence[Tensor]) -> Tensor:
        """Return what this rank must get from a call with these inputs of all ranks."""
        match self.call:
            case "sum" | "small":
                return sum(inputs[1:], inputs[0])
            case "scatter":
                return sum(inputs[1:], inputs[0])[self.rank]
            case "to-all":
                return torch.stack([each[self.rank] for each in inputs])
            case "gather" | "regather":
                return torch.stack([each[0] for each in inputs])
        raise ValueError(f"unknown call {self.call!r}")

    def prepare_round(self) -> None:
        self._pairs: list[tuple[Tensor, Tensor]] = []
        for number in range(self.calls):
            given = self._draw(self.rank, number)
            output = torch.zeros_like(given[0] if self.call == "scatter" else given)
            self._pairs.append((given, given if self.call in ("sum", "small") else output))

    def launch_round(self) -> None:
        if self.call == "sum":  # like the buckets of DDP
            for work in [dist.all_reduce(given, async_op=True) for given, _ in self._pairs]:
                work.wait()
            return
        for given, output in self._pairs:
            match self.call:
                case "small":  # like a loss that the script prints
                    dist.all_reduce(given)
                    given[0, 0].item()
                case "scatter":
                    dist.reduce_scatter_tensor(output, given.view(-1))
                case "to-all":
                    dist.all_to_all_single(output, given)
                case _:
                    dist.all_gather_into_tensor(output.view(-1), given[0])

    def check_round(self) -> int:
        wrong = 0
        for number, (_, output) in enumerate(self._pairs):
            inputs = [self._draw(rank, number) for rank in range(self.spec.workers)]
            wrong += int(output.ne(self._combine(inputs)).sum())
        return wrong


@dataclass
class BusCopies(GpuWorkload):
    """Copies the job's ``nbytes`` between pinned memory and a GPU: down, up, and both at once."""

    def set_up(self) -> None:
        self.nbytes = self.spec.nbytes
        self._device = torch.empty(2, self.nbytes, dtype=torch.uint8, device="cuda")
        self._host = torch.empty(2, self.nbytes, dtype=torch.uint8, pin_memory=True)
        self._streams = torch.cuda.Stream(), torch.cuda.Stream()

    def prepare_round(self) -> None:
        self._device[0].fill_(self.round)
        self._host[1].fill_(self.round)

    def launch_round(self) -> None:
        down = self._host[0], self._device[0]
        up = self._device[1], self._host[1]
        self._rates = {
            "down_gb_s": self._measure_rate(down),
            "up_gb_s": self._measure_rate(up),
            "both_gb_s": self._measure_rate(down, up),
        }

    def _measure_rate(self, *copies: tuple[Tensor, Tensor]) -> float:
        """Return the GB/s of each of some copies that run side by side."""
        start = time.perf_counter()
        for stream, (target, source) in zip(self._streams, copies, strict=False):
            with torch.cuda.stream(stream):
                target.copy_(source, non_blocking=True)
        torch.cuda.synchronize()
        return self.nbytes / 1e9 / (time.perf_counter() - start)

    def check_round(self) -> int:
        return sum(int(copy.ne(self.round).sum()) for copy in (self._host[0], self._device[1]))

    def read_details(self) -> dict[str, float]:
        return self._rates
