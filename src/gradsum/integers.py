"""Validation of integer arguments.

Any value with ``__index__`` (NumPy integers, one-element integer tensors, True) is converted to a
plain int, the only integer type that messages can carry. Strings and floats are rejected.
"""

from __future__ import annotations

import operator
from typing import Any, Final

from gradsum.errors import UsageError

LARGEST: Final = (1 << 62) - 1
"""Largest accepted integer; it leaves headroom for additions in 64-bit message fields."""


def index(value: Any) -> int | None:
    """Return the value as a plain int; None if it is not an integer."""
    if type(value) is int:
        return value
    try:
        return operator.index(value)
    except TypeError, ValueError, RuntimeError:  # RuntimeError: a torch tensor without data
        return None


def require_int(value: Any, what: str, least: int = -LARGEST, most: int = LARGEST) -> int:
    """Return the argument ``what`` as an int, or raise UsageError unless it is one in range."""
    found = index(value)
    if found is None or not least <= found <= most:
        some = "an integer" if least == -LARGEST else f"an integer of at least {least}"
        if found is not None and (found > most or least == -LARGEST):
            some = f"an integer from {least} to {most}"
        raise UsageError(
            f"{what}={value!r} is not {some}", hint=f"pass {what} as int, such as {max(least, 1)}"
        )
    return found
