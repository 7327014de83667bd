"""Integers in arguments.

Every value that Python accepts as an index is accepted (numpy integers, tensors of one integer,
True) and becomes a plain int, which is all that can be sent. Texts and fractions are refused.
"""

from __future__ import annotations

import operator
from typing import Any, Final

from gradsum.errors import UsageError

LARGEST: Final = (1 << 62) - 1
"""Largest accepted number; its messages have room for sums of it."""


def index(value: Any) -> int | None:
    """The value as a plain int; None if it is not an integer."""
    if type(value) is int:
        return value
    try:
        return operator.index(value)
    except (TypeError, ValueError, RuntimeError):  # RuntimeError: a torch tensor without data
        return None


def require_int(value: Any, what: str, least: int = -LARGEST, most: int = LARGEST) -> int:
    """The value as a plain int, or a UsageError that names the argument ``what``."""
    found = index(value)
    if found is None or not least <= found <= most:
        some = "a whole number" if least == -LARGEST else f"a whole number from {least} on"
        raise UsageError(
            f"{what}={value!r} is not {some}", hint=f"pass {what} as int, such as {max(least, 1)}"
        )
    return found
