"""Condenses the pieces in which tensors travel between workers, and restores them. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from gradsum.proto import condensing, kernels
from gradsum.proto.dtypes import CODES


class Format(NamedTuple):
    """The type of a call's elements, and the job's level of condensing."""

    dtype: str
    itemsize: int
    level: int

    @property
    def width(self) -> int:
        """The bytes of the numbers in a difference. FSDP2 gathers mixed floats as bytes."""
        return 4 if self.itemsize >= 4 else 2


def condense_piece(data: Any, form: Format, divisor: int = 1, *, is_shared: bool = True) -> Any:
    """Return a buffer of a piece, which is condensed on its first use if that makes it shorter.

    Unless it ``is_shared``, it can be sent only once, and is encrypted in place.
    """
    code = CODES.get(form.dtype, 0)
    body = condensing.condense(data, code, divisor, form.level, is_shared=is_shared)
    return data if body is None else body


def count_sent(bodies: Sequence[Any]) -> int:
    """Return the bytes of bodies that have been sent."""
    return sum(len(body) if type(body) is bytes else body.size for body in bodies)


def open_piece(body: memoryview, nbytes: int) -> Any:
    """Return the buffer of which ``condense_piece`` has made a body."""
    return body if len(body) == nbytes else condensing.open_body(body, nbytes)


def copy_piece(target: Any, source: Any) -> Any:
    """Write a buffer, which may still be condensed, to an array of bytes. Return that array."""
    if kernels.native is None:
        target[:] = np.frombuffer(source, np.uint8)
    else:
        kernels.native.copy(target, 0, source)
    return target
