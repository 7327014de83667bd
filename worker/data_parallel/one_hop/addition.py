"""Adds the ranks' pieces of a sum in their order, with the results of a server. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradsum.proto import kernels
from gradsum.worker.data_parallel.sharded.cache import Bytes
from gradsum.worker.data_parallel.sharded.sums import add_pieces
from gradsum.worker.tensors.wire_bytes import WIRE


def add_in_order(batch: Sequence[tuple[Bytes, tuple[Any, ...]]], wire: str, divisor: int) -> None:
    """Write the sum of each ``(out, parts)``, divided by ``divisor``. ``out`` is one of its parts.

    A mean does not overflow, even if the sum would. That of integers is rounded down.
    """
    if wire in kernels.TYPES:
        add_pieces(batch, WIRE[wire], [1.0] * len(batch[0][1]), divisor)
        return
    for out, parts in batch:
        arrays = [np.frombuffer(part, wire) for part in parts]
        with np.errstate(all="ignore"):
            out.view(wire)[:] = _add_arrays(arrays, divisor)


def _add_arrays(arrays: Sequence[NDArray[Any]], divisor: int) -> Any:
    if divisor == 1:
        return reduce(np.add, arrays)
    if arrays[0].dtype.kind == "f":
        divided_last = reduce(np.add, arrays) / divisor
        if np.isfinite(divided_last).all():
            return divided_last
        divided_first = reduce(np.add, [array / divisor for array in arrays])
        return np.where(np.isfinite(divided_last), divided_last, divided_first)
    quotients, remainders = np.divmod(np.stack(arrays, dtype=np.int64), divisor)
    return quotients.sum(0) + remainders.sum(0) // divisor
