"""Counts the bytes that leave a machine of the lab."""

from __future__ import annotations

import psutil


def count_sent_bytes() -> int:
    """Return the bytes that this machine has sent to others, with all headers."""
    return sum(it.bytes_sent for name, it in psutil.net_io_counters(True).items() if name != "lo")
