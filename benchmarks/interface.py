"""Reads the transmit counters of an emulated machine's network interface."""

from __future__ import annotations

from pathlib import Path
from typing import Final

_COUNTERS: Final = Path("/sys/class/net/eth0/statistics")
_HEADERS: Final = 66  # bytes of Ethernet, IP and TCP in each packet, acknowledgements included


def sent() -> int:
    """Return the TCP payload bytes sent so far, or 0 outside the emulated network."""
    if not _COUNTERS.exists():
        return 0
    nbytes, packets = (int((_COUNTERS / name).read_text()) for name in ("tx_bytes", "tx_packets"))
    return nbytes - _HEADERS * packets
