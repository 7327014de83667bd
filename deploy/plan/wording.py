"""Formats the numbers and names in the text of ``gradsum plan``."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from typing import Final

from gradsum.deploy.plan.inputs import (
    GIB,
)

RESOURCES: Final = {
    "gpu": "the GPU's computation",
    "down": "the bus to the host",
    "host": "the host's cores",
    "link": "the link",
    "up": "the bus to the GPU",
    "local": "NCCL within the machine",
    "servers": "the servers' cores",
    "relay": "the relay's cores",
}
"""The fields of ``Busy``, and their names in prose."""

_WIDTH: Final = 100


def wrap(text: str, prefix: str = "") -> list[str]:
    """Return the lines of a paragraph that is indented by its prefix."""
    indent = " " * len(prefix)
    return textwrap.wrap(
        text, _WIDTH, initial_indent=prefix, subsequent_indent=indent, break_on_hyphens=False
    )


def pluralize(number: int, noun: str) -> str:
    """Return a number with its noun, such as "2 GPUs"."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def format_seconds(seconds: float) -> str:
    """Return a time with its unit."""
    if seconds < 0.1:
        return f"{seconds * 1e3:.3g} ms"
    if seconds < 10:
        return f"{seconds:.2f} s"
    return f"{seconds:.1f} s"


def format_step(seconds: float) -> str:
    """Return a time with three digits, since the steps of a table may differ by little."""
    if seconds < 0.9995:
        return f"{seconds * 1e3:.3g} ms"
    return format_seconds(seconds)


def format_count(count: int) -> str:
    """Return a number of parameters, such as "8B"."""
    for suffix, unit in (("T", 1e12), ("B", 1e9), ("M", 1e6), ("K", 1e3)):
        if count >= unit:
            return f"{count / unit:.4g}{suffix}"
    return str(count)


def format_gb(gb: float) -> str:
    """Return a size in decimal units."""
    return f"{gb * 1e3:.3g} MB" if gb < 1 else f"{gb:.1f} GB"


def format_gib(nbytes: float) -> str:
    """Return a size in binary units."""
    return f"{nbytes / (1 << 20):.1f} MiB" if nbytes < GIB else f"{nbytes / GIB:.1f} GiB"


def format_exact_size(nbytes: int) -> str:
    """Return a size that a flag reads as the same number of bytes."""
    for suffix, unit in (("GiB", GIB), ("MiB", 1 << 20)):
        if nbytes % unit == 0:
            return f"{nbytes // unit}{suffix}"
    return str(nbytes)


def name_servers(count: int, vcpus: int | None = None) -> str:
    """Return a number of CPU machines in words, with their size if it is given."""
    if count == 0:
        return "no CPU machines"
    if vcpus is None:
        return pluralize(count, "CPU machine")
    return f"{pluralize(count, 'CPU machine')} of {pluralize(vcpus, 'vCPU')}"


def format_rates(rates: Sequence[float]) -> str:
    """Return the rate of some links, or the range of their rates."""
    if min(rates) == max(rates):
        return f"{rates[0]:g} Gbit/s"
    return f"{min(rates):g} to {max(rates):g} Gbit/s"
