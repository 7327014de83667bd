"""Counts the bytes on the link of a machine of the lab."""

from __future__ import annotations

import psutil


def count_sent_bytes() -> int:
    """Return the bytes that this machine has sent to others, with all headers."""
    return sum(it.bytes_sent for name, it in psutil.net_io_counters(True).items() if name != "lo")


def count_link_bytes() -> int:
    """Return the bytes that this machine has sent to others or received, with all headers."""
    links = psutil.net_io_counters(True)
    return sum(it.bytes_sent + it.bytes_recv for name, it in links.items() if name != "lo")
