"""Times several calls of torch.distributed in each round, and verifies what they deliver."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, Final, NamedTuple

import torch
import torch.distributed as dist

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.sent_bytes import count_link_bytes

SMALL_BYTES: Final = {"16 B": 16, "16 kB": 16_000}
REPEATS: Final = 20  # of a small call in a round
_SHIFTS: Final = 4096  # different starts of the inputs within one series of weights


class _Call(NamedTuple):
    """``run`` takes the number of the repetition. After the last, ``output`` is ``expected``."""

    run: Callable[[int], object]
    output: torch.Tensor
    expected: torch.Tensor


@dataclass
class Calls(Workload):
    """Makes calls on bfloat16 weights. A round's details are each call's seconds, by its name.

    The size of a call is that of its largest tensor. Repeated broadcasts and sends change their
    direction each time, so that they cannot overlap.
    """

    traits: ClassVar[Traits] = Traits(warmup_rounds=2)

    large: tuple[str, ...] = ()  # the calls with the job's ``nbytes``
    small: tuple[str, ...] = ()  # those with each of SMALL_BYTES

    def set_up(self) -> None:
        length = max(self.spec.nbytes, *SMALL_BYTES.values()) // 2 + _SHIFTS
        generator = torch.Generator().manual_seed(0)
        self._weights = torch.empty(length, dtype=torch.bfloat16)
        self._weights.normal_(std=0.02, generator=generator)

    def prepare_round(self) -> None:
        self._calls = {name: (self._prepare(name, self.spec.nbytes), 1) for name in self.large}
        for size, nbytes in SMALL_BYTES.items():
            for name in self.small:
                self._calls[f"{name}, {size}"] = self._prepare(name, nbytes), REPEATS
        self._bytes_before = count_link_bytes()

    def _prepare(self, name: str, nbytes: int) -> _Call:
        size, rank = self.spec.workers, self.rank
        share = nbytes // 2 // size
        starts = [(self.round * size + each) % _SHIFTS for each in range(size)]
        inputs = [self._weights[start : start + share * size] for start in starts]
        parts = [each.chunk(size)[rank] for each in inputs]
        own, output = inputs[rank], torch.zeros_like(inputs[rank])
        match name:
            case "broadcast":
                output.copy_(own)
                return _Call(lambda n: dist.broadcast(output, n % size), output, inputs[0])
            case "send":  # from each even rank to the next, and back
                output.copy_(own)
                calls = dist.send, dist.recv
                even = inputs[rank - rank % 2]
                return _Call(lambda n: calls[(rank + n) % 2](output, rank ^ 1), output, even)
            case "all_to_all":
                expected = torch.cat(parts)
                return _Call(lambda _: dist.all_to_all_single(output, own), output, expected)
            case "all_gather":
                part, expected = own[:share], torch.cat([each[:share] for each in inputs])
                return _Call(lambda _: dist.all_gather_into_tensor(output, part), output, expected)
            case "maximum":
                op, expected = dist.ReduceOp.MAX, torch.stack(inputs).amax(0)
                return _Call(lambda _: dist.all_reduce(output.copy_(own), op), output, expected)
        # Sums of signs are exact in any order.
        own, total = own.sign(), torch.stack(inputs).sign().sum(0)
        if name == "sum":
            return _Call(lambda _: dist.all_reduce(output.copy_(own)), output, total)
        if name == "reduce_scatter":
            part, expected = output[:share], total.chunk(size)[rank]
            return _Call(lambda _: dist.reduce_scatter_tensor(part, own), part, expected)
        raise ValueError(f"unknown call {name!r}")

    def time_round(self) -> float:
        self._seconds = torch.zeros(len(self._calls), dtype=torch.float64)
        for index, (call, repeats) in enumerate(self._calls.values()):
            dist.barrier()
            start = time.perf_counter()
            for number in range(repeats):
                call.run(number)
            self._seconds[index] = (time.perf_counter() - start) / repeats
        return float(self._seconds.sum())

    def check_round(self) -> int:
        self._link_bytes = count_link_bytes() - self._bytes_before
        dist.all_reduce(self._seconds, dist.ReduceOp.MAX)
        return sum(int((call.output != call.expected).sum()) for call, _ in self._calls.values())

    def read_details(self) -> dict[str, float]:
        seconds = dict(zip(self._calls, self._seconds.tolist(), strict=True))
        return seconds | {"copies": self._link_bytes / self.spec.nbytes}
