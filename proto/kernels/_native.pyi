# Buffers are contiguous and may be unaligned. Types are codes from kernels.TYPES.
# Lengths that do not match, unsupported types and partial overlaps raise ValueError.

from typing import Any

INSTRUCTIONS: str

def add(out: Any, out_type: int, a: Any, a_type: int, b: Any, b_type: int, divisor: int, /) -> bool:
    """Compute ``(a + b) / divisor`` in float32 and round it to nearest even into ``out``.

    ``out`` and ``a`` are float32 or of ``b_type``, and ``out`` may be an operand. Only a 16-bit
    result can have a divisor other than 1, which is then at least the number of summands.

    Returns False, with both operands unchanged, if the sum might overflow or add two NaNs, or if
    the divisor is too large. The caller then uses numpy.
    """

def divide(out: Any, offset: int, source: Any, source_type: int, divisor: int, /) -> None:
    """Write ``source / divisor`` as float32 to ``out``, from byte ``offset`` on."""

def copy(out: Any, offset: int, source: Any, /) -> None:
    """Copy ``source`` to ``out``, from byte ``offset`` on."""

def locate(buffer: Any, /) -> tuple[int, int]:
    """Return the address of a buffer and its length in bytes."""
