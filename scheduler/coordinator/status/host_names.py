"""Formats many host names briefly, as Slurm does."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

MAX_PARTS: Final = 16  # names or ranges that are spelled out
_NUMBERED: Final = re.compile(r"(.*?)([0-9]{1,9})([^0-9]*)", re.DOTALL)


def format_hosts(hosts: Iterable[str]) -> str:
    """Join host names, such as ``gpu[01-03,07],login``."""
    families: dict[tuple[str, str], list[str]] = {}
    parts: list[tuple[str, int]] = []  # each with its number of hosts
    for host in set(hosts):
        if match := _NUMBERED.fullmatch(host):
            families.setdefault((match[1], match[3]), []).append(match[2])
        else:
            parts.append((host, 1))
    for (prefix, suffix), numbers in families.items():
        middle = numbers[0] if len(numbers) == 1 else f"[{_format_numbers(numbers)}]"
        parts.append((prefix + middle + suffix, len(numbers)))
    parts.sort()
    text = ",".join(name for name, _ in parts[:MAX_PARTS])
    omitted = sum(count for _, count in parts[MAX_PARTS:])
    return f"{text} (and {omitted} more)" if omitted else text


def _format_numbers(numbers: Iterable[str]) -> str:
    """Format numbers as ranges, and keep their leading zeros."""
    runs: list[list[str]] = []
    for number in sorted(numbers, key=lambda number: (len(number), number)):
        last = runs[-1][1] if runs else ""
        if last and number == str(int(last) + 1).zfill(len(last)):
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ",".join(first if first == last else f"{first}-{last}" for first, last in runs)
