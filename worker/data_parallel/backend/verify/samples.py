"""The samples of one call, on their way from the device to their comparison on the host."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gradsum.worker.calls.chunks import flatten
from gradsum.worker.compat.c10d import unwrap_result
from gradsum.worker.compat.fsdp import Part
from gradsum.worker.data_parallel.backend.verify import values
from gradsum.worker.data_parallel.backend.verify.values import Finding, Positions, Rounding
from gradsum.worker.data_parallel.fsdp.guarded_gradients import is_guarded, peek_shard
from gradsum.worker.data_parallel.fsdp.late_sums import LateSum
from gradsum.worker.tensors.accelerators import is_capturing
from gradsum.worker.tensors.lanes import lanes_of
from gradsum.worker.tensors.wire_bytes import reals

StartSum = Callable[[Tensor], Any]
"""Starts an asynchronous all-reduce on Gloo, NCCL or the general path, and returns its Work."""


class Subject(NamedTuple):
    """The call that is sampled.

    Attributes:
        description: Names the call and this rank, as the subject of a sentence.
        kind: "all-reduce", "all-gather" or "reduce-scatter".
        backend: "Gloo" or "NCCL", whichever would run it under torchrun.
        series: The name of the calls that this backend of its process group would run.
        nbytes: The size of its whole tensor.
        spans_machines: Whether its ranks are on several machines.
        is_sealed: Whether its samples are encrypted.
    """

    description: str
    kind: str
    backend: str
    series: str
    nbytes: int
    positions: Positions
    spans_machines: bool
    is_sealed: bool = False

    @property
    def reference(self) -> str:
        """The name of what sums its samples."""
        return "the general path" if self.is_sealed else self.backend


class Outcome(NamedTuple):
    """What the samples of one call have shown. ``mismatch`` describes a wrong result."""

    mismatch: str
    difference: float
    has_overflow: bool
    elements: int


class _HostCopy:
    """A copy of a few values, which the current stream makes without blocking the host."""

    def __init__(self, source: Tensor) -> None:
        lanes = lanes_of(source.device)
        self._end = None
        if lanes is None:
            self.values = source.to("cpu", copy=True)
            return
        self.values = lanes.allocate_pinned(source.nbytes).view(source.dtype).view(source.shape)
        lanes.copy(self.values, source.contiguous())
        self._end = lanes.record_event()

    def is_complete(self) -> bool:
        """Return whether ``values`` can be read."""
        return self._end is None or self._end.done()

    def wait(self) -> None:
        """Block until the source has been read."""
        if self._end is not None:
            self._end.wait()


class Samples(ABC):
    """The samples of one tensor of a call. Creating them passes ``terms`` to the backend."""

    def __init__(self, subject: Subject, terms: Tensor, start_sum: StartSum) -> None:
        self.subject = subject
        self._totals = terms  # once the backend has written them
        self._work = start_sum(terms)
        self._expected: _HostCopy | None = None
        self._found: _HostCopy | None = None

    @property
    def has_result(self) -> bool:
        """Whether the caller has got its result. All ranks have then sent their samples."""
        return self._found is not None

    @abstractmethod
    def sample_result(self, outputs: Sequence[Tensor]) -> None:
        """Sample the outputs on the current stream."""

    def wait_for_result(self) -> None:
        """Block until the outputs have been read."""
        if self._found is not None:
            self._found.wait()

    def compare_if_ready(self) -> Outcome | None:
        """Compare the samples, or return None if they have not all reached the host."""
        if self._found is None or is_capturing(self._totals.device):
            return None
        if self._expected is None:
            if not self._work.is_completed():
                return None
            self._work.wait()  # raises the backend's error
            self._expected = _HostCopy(self._totals)
        if not (self._expected.is_complete() and self._found.is_complete()):
            return None
        finding = self._compare(self._found.values, self._expected.values)
        mismatch = self._describe_mismatch(finding)
        return Outcome(mismatch, finding.difference, finding.has_overflow, finding.wrong.numel())

    def _describe_mismatch(self, finding: Finding) -> str:
        count = int(finding.wrong.sum())
        if not count:
            return ""
        index = tuple(finding.wrong.nonzero()[0].tolist())
        return (
            f"{self.subject.description} differs from {self.subject.reference}'s in {count} of "
            f"{finding.wrong.numel()} samples. {self._describe_element(*index)} is "
            f"{finding.found[index].item()} instead of {finding.expected[index].item()}"
        )

    @abstractmethod
    def _compare(self, found: Tensor, totals: Tensor) -> Finding: ...

    @abstractmethod
    def _describe_element(self, *index: int) -> str: ...


class GatherSamples(Samples):
    """The samples of an all-gather among the job's ``ranks``, of which this is number ``row``."""

    def __init__(
        self, subject: Subject, shard: Tensor, ranks: Sequence[int], row: int, start_sum: StartSum
    ) -> None:
        self._ranks = ranks
        self._dtype = _view_reals(shard).dtype
        own = _sample_rows([_view_bytes(shard)], 1, subject.positions)[0]
        if subject.backend != "NCCL":
            own = own.cpu()
        rows = own.new_zeros(len(ranks), *own.shape)
        rows[row] = own
        super().__init__(subject, rows, start_sum)

    def sample_result(self, outputs: Sequence[Tensor]) -> None:
        tensors = [_view_bytes(output) for output in outputs]
        self._found = _HostCopy(_sample_rows(tensors, len(self._ranks), self.subject.positions))

    def _compare(self, found: Tensor, totals: Tensor) -> Finding:
        return values.compare_bits(found, totals, self._dtype)

    def _describe_element(self, *index: int) -> str:
        row, sample = index
        element = self.subject.positions.locate(sample)
        return f"Element {element} of the shard of rank {self._ranks[row]}"


class Reduction(NamedTuple):
    """What a sum does to its inputs.

    Attributes:
        shards: Into how many results it divides them. It is 1 for an all-reduce.
        row: The one of these that this rank gets.
        factor: For this rank's input.
        divisor: For the sum.
    """

    shards: int
    row: int
    factor: float | Tensor
    divisor: float
    rounding: Rounding


class SumSamples(Samples):
    """The samples of an all-reduce or a reduce-scatter."""

    def __init__(
        self, subject: Subject, inputs: Sequence[Tensor], reduction: Reduction, start_sum: StartSum
    ) -> None:
        self._row = reduction.row
        self._divisor = reduction.divisor
        self._rounding = reduction.rounding
        self._before: _HostCopy | None = None  # the gradients to which a late sum is added
        self._chosen: list[int] = []  # the samples that lie in those
        tensors = [_view_reals(tensor) for tensor in inputs]
        rows = _sample_rows(tensors, reduction.shards, subject.positions)
        if subject.backend != "NCCL":  # not all devices have float64
            rows = rows.cpu()
        super().__init__(subject, values.list_terms(rows, reduction.factor), start_sum)

    def sample_result(self, outputs: Sequence[Tensor]) -> None:
        self._found = _HostCopy(self.subject.positions.select(_view_reals(outputs[0])))

    def follow_late_sum(self, late: LateSum) -> None:
        """Sample the gradients now, before FSDP adds to them, and again once they have the sum."""
        self._found = None
        parts = [part for part in late.parts if self._find_samples(part)]
        if parts:
            self._divisor *= late.divisor
            self._before = self._sample_gradients(parts)
            late.call_when_written(partial(self._sample_late_result, parts))

    def _sample_late_result(self, parts: list[Part]) -> None:
        dtypes = []
        for part in parts:
            gradient = part.parameter.grad
            if gradient is None or not is_guarded(gradient):
                return  # the script has dropped or replaced it, without ever reading it
            dtypes += [part.dtype, peek_shard(gradient).dtype]
        self._rounding = self._rounding.add_gradients(dtypes)
        self._chosen = [sample for part in parts for sample in self._find_samples(part)]
        self._found = self._sample_gradients(parts)

    def _find_samples(self, part: Part) -> list[int]:
        return self.subject.positions.find_samples(part.start, part.stop)

    def _sample_gradients(self, parts: list[Part]) -> _HostCopy:
        positions = self.subject.positions
        pieces = []
        for part in parts:
            samples = self._find_samples(part)
            gradient = part.parameter.grad
            if gradient is None:
                pieces.append(self._totals.new_zeros(len(samples), dtype=part.dtype))
            else:
                within = positions.narrow(part.start, part.stop)
                pieces.append(within.select(flatten(peek_shard(gradient))))
        return _HostCopy(torch.cat(pieces))

    def _compare(self, found: Tensor, totals: Tensor) -> Finding:
        totals = totals[:, self._row]
        if not found.is_floating_point():
            return values.compare_integers(found, totals, int(self._divisor))
        if self._before is None:
            return values.compare_floats(found, totals, self._divisor, self._rounding)
        before = self._before.values  # FSDP has stored the gradients after this copy
        totals = totals[:, self._chosen]
        return values.compare_floats(found, totals, self._divisor, self._rounding, before)

    def _describe_element(self, *index: int) -> str:
        positions = self.subject.positions
        if self._before is None:
            return f"Element {positions.locate(index[0])}"
        return f"The gradient that has got element {positions.locate(self._chosen[index[0]])}"


def _view_reals(tensor: Tensor) -> Tensor:
    """Return a tensor's values as a flat one, in which a complex number is two elements."""
    return reals(flatten(unwrap_result(tensor)).as_subclass(Tensor))


def _view_bytes(tensor: Tensor) -> Tensor:
    """Return a row of bytes for each of those elements, since devices can copy any integers."""
    flat = _view_reals(tensor)
    return flat.view(torch.uint8).view(-1, flat.itemsize)


def _sample_rows(tensors: Sequence[Tensor], shards: int, positions: Positions) -> Tensor:
    """Return a row of samples for each shard. These are in one tensor, or in one each."""
    first = tensors[0]
    if len(tensors) == 1:
        return positions.select(first.view(shards, -1, *first.shape[1:]), dim=1)
    rows = first.new_empty(shards, *positions.select(first).shape)
    for row, tensor in enumerate(tensors):  # autocast makes torch.stack refuse some dtypes
        rows[row] = positions.select(tensor)
    return rows
