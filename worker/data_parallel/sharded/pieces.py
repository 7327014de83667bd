"""The forms in which a piece of a shard travels: a difference, condensed, or as it is. No I/O."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np

from gradsum.errors import ProtocolError
from gradsum.proto import condensing, kernels
from gradsum.proto.differences import apply_difference, encode_difference
from gradsum.proto.dtypes import CODES
from gradsum.worker.data_parallel.sharded.cache import Bytes, Entry

_SMALL_DIFFERENCE: Final = 0.6  # of a piece; condensed weights are larger


class Format(NamedTuple):
    """The type of a call's elements, and the job's level of condensing."""

    dtype: str
    itemsize: int
    level: int

    @property
    def width(self) -> int:
        """The bytes of the numbers in a difference. FSDP2 gathers mixed floats as bytes."""
        return 4 if self.itemsize >= 4 else 2


def condense_piece(data: Bytes, form: Format, divisor: int = 1) -> memoryview:
    """Return the condensed form of a piece if it is shorter, and otherwise the piece."""
    body: Any = condensing.condense(data, CODES.get(form.dtype, 0), divisor, form.level)
    return data.data if body is None else memoryview(body)


def open_piece(body: memoryview, nbytes: int) -> Any:
    """Return the buffer of which ``condense_piece`` has made a body."""
    return body if len(body) == nbytes else condensing.open_body(body, nbytes)


def encode_piece(data: Bytes, entry: Entry | None, form: Format) -> tuple[bool, Any]:
    """Update an owner's entry to ``data``. Return whether the body is a difference, and the body.

    Whole pieces are sent from the entry, so that mirrors equal it even if ``data`` is changing.
    """
    if entry is None:
        return False, condense_piece(data, form)
    if entry.version == 1:
        entry.data[:] = data
        return False, condense_piece(entry.data, form)
    difference = encode_difference(data, entry.data, form.width)
    if len(difference) > _SMALL_DIFFERENCE * data.size:
        whole = condense_piece(entry.data, form)
        if len(whole) <= len(difference):
            return False, whole
    return True, difference


def decode_piece(
    out: Bytes, entry: Entry | None, form: Format, is_difference: bool, body: memoryview
) -> None:
    """Write a received piece to ``out`` and to its mirror. Raise ProtocolError if it is invalid."""
    target = out if entry is None else entry.data
    if is_difference:
        if entry is None or entry.version == 1:
            raise ProtocolError("it sent a difference from a piece that this rank does not have")
        apply_difference(body, target, form.width)
    elif kernels.native is None:
        target[:] = np.frombuffer(open_piece(body, out.size), np.uint8)
    else:
        kernels.native.copy(target, 0, open_piece(body, out.size))
    if entry is not None:
        out[:] = target
