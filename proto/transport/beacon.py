"""Tests whether an address leads to the expected machine, before any server listens on it.

A beacon sends a random token to each connection, and reads nothing. The token tells machines with
equal addresses apart; it is no secret, and grants nothing.
"""

from __future__ import annotations

import secrets
import selectors
import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from gradsum.proto.address import Address

_TICK: Final = 0.02  # seconds after which a beacon notices that it has been closed


class Beacon:
    """Answers connections in a thread, until it is closed."""

    def __init__(self) -> None:
        self.token = secrets.token_hex(8)
        self._selector = selectors.DefaultSelector()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._answer, name="gradsum-beacon", daemon=True)
        self._thread.start()

    def listen(self, host: str, ports: Sequence[int]) -> int:
        """Listen on the first free one of ``ports``, and return it. Raise OSError if none is."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        for port in ports:
            try:
                listener = socket.create_server((host, port), family=family, backlog=4096)
                break
            except OSError:
                if port == ports[-1]:
                    raise
        listener.setblocking(False)
        self._selector.register(listener, selectors.EVENT_READ, listener)
        return int(listener.getsockname()[1])

    def _answer(self) -> None:
        while not self._closed.is_set():
            for key, _ in self._selector.select(_TICK):
                with suppress(OSError), key.data.accept()[0] as connection:
                    connection.sendall(self.token.encode())

    def close(self) -> None:
        """Free the ports."""
        self._closed.set()
        self._thread.join()
        for key in self._selector.get_map().values():
            key.data.close()
        self._selector.close()


def probe(address: Address, token: str, timeout: float) -> str | None:
    """Return None if the beacon with ``token`` answers at ``address``, and else why it does not."""
    try:
        with socket.create_connection(address, timeout) as connection:
            answer = connection.recv(len(token))
    except OSError as error:
        return error.strerror or str(error)
    return None if answer == token.encode() else "another machine has the same address"
