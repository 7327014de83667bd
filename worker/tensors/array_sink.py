"""ArraySink: writes a sum into a numpy array, without any call of torch on the I/O thread."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import torch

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
        size = self._flat.itemsize
        piece = self._flat[offset // size : (offset + len(payload)) // size]
        write_plain(piece, payload, members if self.average else 1)

    def whole(self) -> None: ...
