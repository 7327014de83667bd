"""Reports a daemon's readiness and status to systemd (``Type=notify``, see sd_notify(3))."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from typing import Final

VARIABLE: Final = "NOTIFY_SOCKET"

PAUSE: Final = 1.0  # seconds from a change to its report
_SEND_TIMEOUT: Final = 1.0  # seconds; systemd may not be reading

_LOG = logging.getLogger("gradsum")


def notify(state: str = "", status: str = "") -> None:
    """Send systemd a state such as ``READY=1`` and a status line, if NOTIFY_SOCKET is set."""
    path = os.environ.get(VARIABLE)
    if not path:
        return
    lines = [state] * bool(state) + [f"STATUS={' '.join(status.split())}"] * bool(status)
    where = f"\0{path[1:]}" if path.startswith("@") else path  # @: an abstract socket
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.settimeout(_SEND_TIMEOUT)
            channel.sendto("\n".join(lines).encode(), where)
    except OSError as error:
        _LOG.warning("%s %s cannot be written: %s", VARIABLE, path, error)


class StatusLine:
    """Reports ``text()`` as the systemd status, at most once per PAUSE, on an asyncio loop."""

    def __init__(self, text: Callable[[], str]) -> None:
        self.text = text
        self._last_sent = ""
        self._timer: asyncio.TimerHandle | None = None

    def soon(self) -> None:
        """Schedule a status update for systemd, unless one is already pending."""
        if self._timer is None and VARIABLE in os.environ:
            self._timer = asyncio.get_running_loop().call_later(PAUSE, self._send)

    def _send(self) -> None:
        self._timer = None
        if (text := self.text()) != self._last_sent:
            self._last_sent = text
            notify(status=text)
