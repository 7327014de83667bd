"""The contenders of ``gradsum bench``: gradsum, Gloo, and DDP's buckets, on the same tensors.

- ``reduce`` is timed. It contains everything that a training step would wait for.
- Results are written to the input tensors.
- Gloo and DDP's buckets always sum in the tensors' dtype, whatever gradsum's ``wire`` is.
- gradsum computes a mean in the form "gradients", as its optimizer does; all others compute sums.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple, Protocol

import torch
import torch.distributed as dist

from gradsum.worker.public import api, wrappers
from gradsum.worker.tensors.compression import Compression, Compressor

type Tensors = Sequence[torch.Tensor]

WIRES: Final[Mapping[str, Compressor]] = MappingProxyType(
    {"fp32": Compression.none, "fp16": Compression.fp16, "bf16": Compression.bf16}
)
_BUCKET: Final = 25 << 20  # bytes, the default of DistributedDataParallel's bucket_cap_mb


def _nothing() -> None:
    pass


class Contender(NamedTuple):
    """An all-reduce implementation under benchmark.

    Attributes:
        reduce: the timed operation.
        divisor: the expected result is the sum divided by this.
        after: an untimed callback after each round.
    """

    reduce: Callable[[Tensors], None]
    divisor: int = 1
    after: Callable[[], None] = _nothing


class TensorSet(Protocol):
    """The interface to the tensors that the benchmark sums through gradsum."""

    contender: Contender

    def tensors(self) -> list[torch.Tensor]:
        """Return the benchmark's tensors.

        Do not cache them: an optimizer may replace its gradients.
        """


class PlainTensors:
    """Plain tensors, summed in place by one ``push_pull`` of the list."""

    def __init__(
        self, counts: Sequence[int], compression: Compressor, dtype: torch.dtype = torch.float32
    ) -> None:
        self._tensors = [torch.empty(count, dtype=dtype) for count in counts]
        self._compression = compression
        self.contender = Contender(self._reduce, after=api.mark_step)

    def tensors(self) -> list[torch.Tensor]:
        return self._tensors

    def _reduce(self, tensors: Tensors) -> None:
        api.push_pull_inplace(
            list(tensors), average=False, name="bench", compression=self._compression
        )


class Gradients:
    """Gradients of a wrapped optimizer; a round is ``optimizer.synchronize()``.

    They are set by hand and remain between rounds, as after ``zero_grad(set_to_none=False)``. With
    GRADSUM_SHARE_GRADIENTS the optimizer replaces them at the first push. The learning rate is 0.
    """

    def __init__(
        self, counts: Sequence[int], compression: Compressor, dtype: torch.dtype = torch.float32
    ) -> None:
        self._module = torch.nn.ParameterList(torch.zeros(count, dtype=dtype) for count in counts)
        for parameter in self._module:
            parameter.grad = torch.zeros_like(parameter)
        self._optimizer = wrappers.DistributedOptimizer(
            torch.optim.SGD(self._module.parameters(), lr=0.0),
            self._module.named_parameters(),
            compression,
        )
        self.contender = Contender(
            lambda tensors: self._optimizer.synchronize(), api.size(), self._step
        )

    def tensors(self) -> list[torch.Tensor]:
        return [parameter.grad for parameter in self._module if parameter.grad is not None]

    def _step(self) -> None:
        with self._optimizer.skip_synchronize():
            self._optimizer.step()


FORMS: Final[Mapping[str, Callable[[Sequence[int], Compressor, torch.dtype], TensorSet]]] = (
    MappingProxyType({"tensors": PlainTensors, "gradients": Gradients})
)


def gloo(tensors: Tensors) -> None:
    """Start one asynchronous Gloo all-reduce per tensor, and wait for all of them."""
    _wait([dist.all_reduce(tensor, async_op=True) for tensor in tensors])


class GlooBuckets:
    """The communication of DistributedDataParallel over Gloo, without a backward pass.

    Tensors are copied to buckets, the last tensors first. A bucket that holds 25 MiB is reduced
    while the next one is filled.
    """

    def __init__(self, counts: Sequence[int], dtype: torch.dtype = torch.float32) -> None:
        groups: list[list[int]] = [[]]
        for index in reversed(range(len(counts))):
            if dtype.itemsize * sum(counts[i] for i in groups[-1]) >= _BUCKET:
                groups.append([])
            groups[-1].append(index)
        self._flats = [torch.zeros(sum(counts[i] for i in group), dtype=dtype) for group in groups]
        self._parts = [
            list(zip(group, flat.split([counts[i] for i in group]), strict=True))
            for group, flat in zip(groups, self._flats, strict=True)
        ]

    def reduce(self, tensors: Tensors) -> None:
        """Sum the tensors in place."""
        works = []
        for flat, parts in zip(self._flats, self._parts, strict=True):
            for index, part in parts:
                part.copy_(tensors[index])
            works.append(dist.all_reduce(flat, async_op=True))
        for work, parts in zip(works, self._parts, strict=True):
            _wait([work])
            for index, part in parts:
                tensors[index].copy_(part)


def _wait(works: Sequence[dist.Work | None]) -> None:
    for work in works:
        if work is not None:
            work.wait()
