"""Names, codes and sizes of the dtypes that are sent over the network.

Complex numbers are sent as pairs of reals. Bool cannot be summed and has no wire type. An element
of a compressed type is a block of values (codings/).
"""

from __future__ import annotations

from typing import Any, Final

from gradsum.errors import ProtocolError
from gradsum.proto.codings.names import form_of

SIZES: Final[dict[str, int]] = {
    "float64": 8,
    "float32": 4,
    "float16": 2,
    "bfloat16": 2,
    "int8": 1,
    "uint8": 1,
    "int16": 2,
    "int32": 4,
    "int64": 8,
}
"""Wire dtype -> bytes of one element."""

HALVES: Final = frozenset({"float16", "bfloat16"})
"""Types that are summed in float32 and rounded once (S2)."""

CODES: Final[dict[str, int]] = {name: code for code, name in enumerate(SIZES, start=1)}
NAMES: Final[dict[int, str]] = {code: name for name, code in CODES.items()}


def code_of(wire: str) -> int:
    """Return the integer code that identifies a wire dtype in frame headers."""
    form = None if wire in CODES else form_of(wire)
    return CODES[wire] if form is None else form.code


def fits(wire: str, payload: Any, length: int) -> bool:
    """Return whether a payload is a valid sum for a slice whose pushes have ``length`` bytes.

    A compressed sum may be larger or smaller than a push.
    """
    held = 0 if payload is None else memoryview(payload).nbytes
    form = None if wire in CODES else form_of(wire)
    return held == length if form is None else held > 0 and form.valid_sum(payload, length)


def size_of(wire: str) -> int:
    """Return the element size of a wire dtype in bytes. Raise ProtocolError if it is unknown."""
    size = SIZES.get(wire)
    if size is not None:
        return size
    form = form_of(wire)
    if form is None:
        raise ProtocolError(
            f"dtype {wire[:40]!r} cannot be summed", hint=f"one of: {', '.join(SIZES)}"
        )
    return form.coding.block_bytes


def dense(wire: str, nbytes: int) -> int:
    """Return the bytes that ``nbytes`` of compressed data occupy once decoded to float32."""
    return nbytes // size_of(wire) * 4 * numbers_of(wire)


def numbers_of(wire: str) -> int:
    """Return the number of values per wire element: the block size if compressed, otherwise 1."""
    form = None if wire in SIZES else form_of(wire)
    return 1 if form is None else form.coding.block
