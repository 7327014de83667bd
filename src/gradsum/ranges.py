"""Formats sets of ranks, server indices and sizes for messages."""

from __future__ import annotations

from collections.abc import Collection, Iterable


def format_ranges(numbers: Iterable[int]) -> str:
    """Format integers as sorted ranges, such as ``0-2, 5`` for 0, 1, 2, 5."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ", ".join(str(a) if a == b else f"{a}-{b}" for a, b in runs)


def named(what: str, numbers: Collection[int], most: int = 24) -> str:
    """Format as ``rank 1`` or ``ranks 0-2, 5``, or as ``12 ranks`` beyond ``most`` characters."""
    text = format_ranges(numbers)
    if len(text) > most:
        return f"{len(numbers)} {what}s"
    return f"{what}{'s' if len(numbers) > 1 else ''} {text}"


def format_bytes(number: float) -> str:
    """Format a byte count, such as ``1.5 MiB``."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(number) < 1024:
            return f"{number:.4g} {unit}"
        number /= 1024
    return f"{number:.4g} TiB"
