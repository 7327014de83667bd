"""Times several collective calls in each round, and verifies what they deliver."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

import torch
import torch.distributed as dist

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.sent_bytes import count_link_bytes

_UNITS: Final = {"B": 1, "kB": 1000, "MB": 1_000_000}
_SHIFTS: Final = 4096  # different starts of the inputs within one series of weights
_REPEATED_BYTES: Final = 32_000_000  # a call is repeated only up to this total
_GRID: Final = 2.0**-20  # sums of its multiples are exact in float32 while they are below 16
_BURST: Final = 200, 1000  # asynchronous sums, and the elements of each
_NEW_LENGTH: Final = 1000  # elements of the first sum of a new size


class _Call(NamedTuple):
    """``run`` takes the number of the repetition. After the last, ``output`` is ``expected``.

    Without an ``output``, that is what ``run`` has returned.
    """

    run: Callable[[int], Any]
    output: torch.Tensor | None
    expected: torch.Tensor


@dataclass
class Calls(Workload):
    """Makes calls on bfloat16 weights. A round's details are each call's seconds, by its name.

    The size of a call is that of its largest tensor, and at most the job's ``nbytes``. Repeated
    broadcasts and sends change their direction each time, so that they cannot overlap. The calls
    of a round are prepared and verified one by one, since together they would need gigabytes.
    """

    traits: ClassVar[Traits] = Traits(warmup_rounds=2)

    large: tuple[str, ...] = ()  # the calls with the job's ``nbytes``
    sized: tuple[str, ...] = ()  # those with each of ``sizes``
    sizes: tuple[str, ...] = ("16 B", "16 kB")
    others: tuple[str, ...] = ()  # those that choose their own size
    repeats: int = 20  # of a small call in a round
    gradients: bool = False  # whether sums take float32 values like autocast's, instead of signs

    def set_up(self) -> None:
        length = max(self.spec.nbytes // 2, _BURST[0] * _BURST[1]) + _SHIFTS + self.repeats
        generator = torch.Generator().manual_seed(0)
        self._weights = torch.empty(length, dtype=torch.bfloat16)
        self._weights.normal_(std=0.02, generator=generator)
        # The sums of both kinds of terms are exact in any order.
        if self.gradients:
            self._terms = self._weights.float().div_(_GRID).round_().mul_(_GRID)
        else:
            self._terms = self._weights.sign()

    def _list_calls(self) -> Iterator[tuple[str, Callable[[int], _Call], int]]:
        """Yield each call's name, a function of its repetitions that prepares it, and those."""
        for name in self.large:
            yield name, partial(self._prepare_sized, name, self.spec.nbytes), 1
        for size in self.sizes:
            number, unit = size.split()
            nbytes = min(int(number) * _UNITS[unit], self.spec.nbytes)
            repeats = max(1, min(self.repeats, _REPEATED_BYTES // nbytes))
            for name in self.sized:
                yield f"{name}, {size}", partial(self._prepare_sized, name, nbytes), repeats
        others = {
            "sum of a new size": (self._prepare_new_sizes, self.repeats),
            "200 asynchronous sums": (self._prepare_burst, 1),
            "barrier": (self._prepare_barrier, self.repeats),
            "all_gather_object": (self._prepare_objects, self.repeats),
        }
        for name in self.others:
            yield name, *others[name]

    def _select_inputs(self, series: torch.Tensor, length: int) -> list[torch.Tensor]:
        """Return each rank's input, which changes with the round."""
        size = self.spec.workers
        starts = [(self.round * size + each) % _SHIFTS for each in range(size)]
        return [series[start : start + length] for start in starts]

    def _select_terms(self, length: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return this rank's input of a sum, and that sum."""
        inputs = self._select_inputs(self._terms, length)
        return inputs[self.rank], sum(inputs[1:], inputs[0])

    def _prepare_sized(self, name: str, nbytes: int, repeats: int) -> _Call:
        if name in ("sum", "reduce_scatter", "push_pull", "hvd.allreduce"):
            return self._prepare_sum(name, nbytes)
        size, rank = self.spec.workers, self.rank
        share = max(1, nbytes // 2 // size)
        inputs = self._select_inputs(self._weights, share * size)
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
                expected = torch.cat([each.chunk(size)[rank] for each in inputs])
                return _Call(lambda _: dist.all_to_all_single(output, own), output, expected)
            case "all_gather":  # of new values each time, which the gather cache does not know
                inputs = self._select_inputs(self._weights, share + repeats - 1)
                parts = inputs[rank].unfold(0, share, 1).unbind()
                last = torch.cat([each[-share:] for each in inputs])
                return _Call(lambda n: dist.all_gather_into_tensor(output, parts[n]), output, last)
            case "maximum":
                op, expected = dist.ReduceOp.MAX, torch.stack(inputs).amax(0)
                return _Call(lambda _: dist.all_reduce(output.copy_(own), op), output, expected)
        raise ValueError(f"unknown call {name!r}")

    def _prepare_sum(self, name: str, nbytes: int) -> _Call:
        size, length = self.spec.workers, nbytes // self._terms.element_size()
        if name == "reduce_scatter":
            own, total = self._select_terms(max(1, length // size) * size)
            expected = total.chunk(size)[self.rank]
            part = torch.zeros_like(expected)
            return _Call(lambda _: dist.reduce_scatter_tensor(part, own), part, expected)
        own, total = self._select_terms(length)
        if name == "sum":
            output = torch.zeros_like(own)
            return _Call(lambda _: dist.all_reduce(output.copy_(own)), output, total)
        if self.spec.system == "gloo":
            return _Call(lambda _: _sum_copy(own), None, total)
        import gradsum.horovod as hvd  # the checkout of --before may lack it
        from gradsum.worker.public.api import push_pull

        if name == "push_pull":
            return _Call(lambda _: push_pull(own, False, f"calls/{length}"), None, total)
        return _Call(lambda _: hvd.allreduce(own, op=hvd.Sum), None, total)

    def _prepare_new_sizes(self, repeats: int) -> _Call:
        lengths = [_NEW_LENGTH + self.round * repeats + n for n in range(repeats)]
        own, total = self._select_terms(sum(lengths))
        parts = (output := own.clone()).split(lengths)
        return _Call(lambda n: dist.all_reduce(parts[n]), output, total)

    def _prepare_burst(self, _: int) -> _Call:
        own, total = self._select_terms(_BURST[0] * _BURST[1])
        parts = (output := own.clone()).split(_BURST[1])

        def sum_parts(_: int) -> None:
            for work in [dist.all_reduce(part, async_op=True) for part in parts]:
                work.wait()

        return _Call(sum_parts, output, total)

    def _prepare_barrier(self, _: int) -> _Call:
        return _Call(lambda _: dist.barrier(), torch.empty(0), torch.empty(0))

    def _prepare_objects(self, repeats: int) -> _Call:
        def gather_losses(number: int) -> torch.Tensor:
            found: list[Any] = [None] * self.spec.workers
            dist.all_gather_object(found, {"loss": self.rank + number})
            return torch.tensor([each["loss"] for each in found])

        return _Call(gather_losses, None, torch.arange(self.spec.workers) + repeats - 1)

    def prepare_round(self) -> None:
        self._bytes_before = count_link_bytes()

    def time_round(self) -> float:
        self._seconds, self._wrong = {}, 0
        for name, prepare, repeats in self._list_calls():
            call = prepare(repeats)
            dist.barrier()
            start = time.perf_counter()
            for number in range(repeats):
                result = call.run(number)
            self._seconds[name] = (time.perf_counter() - start) / repeats
            dist.barrier()  # or the verification would take a core from a slower rank
            output = result if call.output is None else call.output
            self._wrong += int((output != call.expected).sum())
        return sum(self._seconds.values())

    def check_round(self) -> int:
        self._link_bytes = count_link_bytes() - self._bytes_before
        slowest = torch.tensor(list(self._seconds.values()), dtype=torch.float64)
        dist.all_reduce(slowest, dist.ReduceOp.MAX)
        self._seconds = dict(zip(self._seconds, slowest.tolist(), strict=True))
        return self._wrong

    def read_details(self) -> dict[str, float]:
        return self._seconds | {"copies": self._link_bytes / self.spec.nbytes}


def _sum_copy(tensor: torch.Tensor) -> torch.Tensor:
    """Return a sum as a new tensor, like ``push_pull``."""
    dist.all_reduce(total := tensor.clone())
    return total
