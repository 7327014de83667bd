"""Adds the ranks' pieces of a sum in their order, with the results of a server. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from gradsum.proto import kernels
from gradsum.worker.data_parallel.sharded.cache import Bytes
from gradsum.worker.data_parallel.sharded.sums import add_pieces
from gradsum.worker.tensors.sinks import write_plain
from gradsum.worker.tensors.wire_bytes import WIRE


def add_in_order(batch: Sequence[tuple[Bytes, tuple[Any, ...]]], wire: str, divisor: int) -> None:
    """Write the sum of each ``(out, parts)``, divided by ``divisor``. ``out`` is one of its parts.

    Integers wrap around, and their mean is rounded down.
    """
    if wire in kernels.TYPES:
        add_pieces(batch, WIRE[wire], [1.0] * len(batch[0][1]), divisor)
        return
    with np.errstate(all="ignore"):
        for out, parts in batch:
            first, second, *others = (np.frombuffer(part, wire) for part in parts)
            total = first + second
            for part in others:
                total += part
            write_plain(out.view(wire), total.data, divisor)
