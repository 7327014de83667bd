"""Measures for how long this process's TCP connections have had payloads in flight."""

from __future__ import annotations

from typing import Final

from gradsum.system.process_work import list_sockets, read_sending_seconds, read_socket_bytes

_BULK_BYTES: Final = 1 << 20
"""A connection that moves less between two readings mostly waits for delayed acknowledgments."""


class SendingTime:
    """Adds up the time of all connections, so it overstates the time of their common link."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[int, float]] = {}  # bytes and seconds, by socket
        self._seconds = 0.0

    def read(self) -> float:
        """Return the seconds so far."""
        before, self._seen = self._seen, {}
        for name, descriptor in list_sockets().items():
            nbytes, seconds = read_socket_bytes(descriptor), read_sending_seconds(descriptor)
            self._seen[name] = nbytes, seconds
            earlier_bytes, earlier_seconds = before.get(name, (0, 0.0))
            if nbytes - earlier_bytes >= _BULK_BYTES:
                self._seconds += max(seconds - earlier_seconds, 0.0)
        return self._seconds
