"""The signals that ask a server or a table server to end."""

from __future__ import annotations

import signal


def list_end_signals() -> list[signal.Signals]:
    """Return SIGTERM and SIGINT, and SIGHUP unless it is ignored, as under ``nohup``."""
    numbers = [signal.SIGTERM, signal.SIGINT]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    return numbers
