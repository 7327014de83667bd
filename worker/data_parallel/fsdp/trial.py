"""Compares the gradients that FSDP2 stores after a blocking sum with those of a late sum."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from gradsum.worker.compat.fsdp import get_local_shard
from gradsum.worker.compat.tensors import suspend_debugging
from gradsum.worker.data_parallel.fsdp.late_sums import LateSum, store_values
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.lanes import lanes_of

_SAMPLES: Final = 1024
"""About so many elements of each gradient are compared. A copy of all might not fit on the GPU."""


class Trial:
    """Predicts samples of the gradients from a buffer that holds its sum, and FSDP has not touched.

    The comparisons run on the device. Only ``find_difference`` makes the host wait.
    """

    def __init__(self, late: LateSum, buffer: Tensor) -> None:
        self.late = late
        self._lanes = lanes_of(buffer.device)
        self._expected: dict[int, Tensor] = {}  # by the ID of the parameter
        self._differs = buffer.new_zeros((), dtype=torch.bool)
        self._compared: Ready | None = None
        for part in late.parts:
            sums = _sample(buffer.data[part.start : part.stop]).clone()
            if late.divisor != 1:
                sums.div_(late.divisor)
            earlier = part.parameter.grad
            if earlier is None:
                expected = torch.empty_like(sums, dtype=part.dtype)
            else:
                expected = _sample(get_local_shard(earlier)).clone()
            store_values(expected, sums, part.dtype, is_new=earlier is None)
            self._expected[id(part.parameter)] = expected

    def compare_gradient(self, parameter: Tensor) -> None:
        """Compare a gradient that FSDP has just stored, on the current stream."""
        gradient = self.late.adopt_gradient(parameter)
        if gradient is None or not self.late.is_expected:
            return
        found = _sample(get_local_shard(gradient))
        self._differs |= differ_in_bits(found, self._expected.pop(id(parameter)))
        if self._lanes is not None:
            self._compared = self._lanes.record_event()

    def find_difference(self) -> bool:
        """Wait for the comparisons, and return whether any gradient has differed."""
        if self._lanes is not None and self._compared is not None:
            self._lanes.wait_event(self._compared, self._differs)
        with suspend_debugging(self._differs.device):
            return bool(self._differs)


def differ_in_bits(one: Tensor, other: Tensor) -> Tensor:
    """Return whether two tensors differ, also in the sign of a zero, as a tensor on their device.

    All NaNs count as equal, since the bits of a NaN depend on which kernel has produced it.
    """
    if one.dtype != other.dtype or one.shape != other.shape:
        return one.new_ones((), dtype=torch.bool)
    if one.is_complex():
        return differ_in_bits(torch.view_as_real(one), torch.view_as_real(other))
    is_same = (one == other) & (one.signbit() == other.signbit())
    return ~(is_same | (one.isnan() & other.isnan())).all()


def _sample(tensor: Tensor) -> Tensor:
    """Return a view of evenly spaced elements. The step is odd, so that they vary in the column."""
    return tensor.data.view(-1)[:: (tensor.numel() // _SAMPLES) | 1]
