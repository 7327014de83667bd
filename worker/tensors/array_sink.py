"""ArraySink: writes a sum into a numpy array, without any call of torch on the I/O thread."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import torch

from gradsum.proto import kernels
from gradsum.worker.tensors.division import write_plain

ARRAY_DTYPES: Final = frozenset(
    {torch.float32, torch.float64, torch.int8, torch.uint8, torch.int16, torch.int32, torch.int64}
)
"""The dtypes that an ArraySink supports, if they are sent uncompressed."""


class ArraySink:
    """flat: a one-dimensional array. average: divide by the number of ranks."""

    __slots__ = ("_flat", "average")

    def __init__(self, flat: np.ndarray[Any, Any], average: bool) -> None:
        self._flat = flat
        self.average = average

    def write(self, offset: int, payload: memoryview, members: int, exponent: int) -> None:
        """Write the piece of the sum that starts at byte ``offset``."""
        flat, native, divisor = self._flat, kernels.native, members if self.average else 1
        if native is not None and divisor == 1:
            native.copy(flat, offset, payload)
        elif native is not None and flat.dtype == np.float32:
            native.divide(flat, offset, payload, kernels.FLOAT32, divisor)
        else:
            size = flat.itemsize
            write_plain(flat[offset // size : (offset + len(payload)) // size], payload, divisor)

    def whole(self) -> None: ...
