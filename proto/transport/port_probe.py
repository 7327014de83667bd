"""Tells a peer that has exited from one that cannot be reached, which ZeroMQ does not.

The machine of the first refuses a connection, whereas nothing answers for the second.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from gradsum.proto.address import Address

INTERVAL: Final = 4.0  # seconds between probes; one that succeeds appears in the peer's log


class PortProbe:
    """Tries TCP connections without blocking.

    Attributes:
        is_refused: Whether all addresses refused the last probe.
    """

    def __init__(self) -> None:
        self.is_refused = False
        self._pending: list[tuple[socket.socket, int]] = []  # with the result of ``connect``
        self._due: float | None = None

    def update(self, places: Sequence[Address], now: float) -> None:
        """Read the outcome of the probe that the last call started, and start one if it is due."""
        if self._pending:
            self.is_refused = all(
                errno.ECONNREFUSED in (first, probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
                for probe, first in self._pending
            )
            self._close_sockets()
        if self._due is None:
            self._due = now + INTERVAL
        elif now >= self._due:
            self._due = now + INTERVAL
            for place in places:
                family = socket.AF_INET6 if ":" in place.host else socket.AF_INET
                with suppress(OSError):  # no descriptor is left
                    probe = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
                    self._pending.append((probe, probe.connect_ex(tuple(place))))

    def reset(self) -> None:
        """End any probe, and forget the outcome."""
        self._close_sockets()
        self.is_refused, self._due = False, None

    def _close_sockets(self) -> None:
        while self._pending:
            self._pending.pop()[0].close()
