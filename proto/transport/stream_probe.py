"""Measures the throughput of a plain TCP stream between two processes.

It uses one connection with the kernel's defaults and discards the data. If the sender does not
connect or send within the timeout, the receiver raises Unreachable.
"""

from __future__ import annotations

import socket
import time
from typing import Final, Self

from gradsum.errors import Unreachable

LIMIT: Final = 20.0  # seconds for the sender to start and connect, and for any silence

_CHUNK: Final = 1 << 20  # bytes written or read at once


class StreamProbe:
    """The receiver of a TCP throughput test, listening on a free port of ``host``."""

    def __init__(self, host: str = "127.0.0.1") -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = socket.create_server((host, 0), family=family, backlog=1)
        self._listener.settimeout(LIMIT)
        self.port = int(self._listener.getsockname()[1])
        self.nbytes = 0
        """Bytes of the stream, once it has ended."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._listener.close()

    def rate(self) -> float:
        """Receive one stream; returns its rate in bytes per second."""
        buffer = bytearray(_CHUNK)
        try:
            stream, _ = self._listener.accept()
            with stream:
                stream.settimeout(LIMIT)
                first = stream.recv_into(buffer)
                start, received = time.perf_counter(), 0
                while got := stream.recv_into(buffer):
                    received += got
                took = time.perf_counter() - start
        except OSError as error:
            raise Unreachable(f"the link probe received nothing: {error}") from None
        if not first or not received:
            raise Unreachable("the link probe received too little data to measure a rate")
        self.nbytes = first + received
        return received / took


def send_stream(port: int, seconds: float, host: str = "127.0.0.1") -> None:
    """Send data to a StreamProbe as fast as possible for ``seconds``."""
    chunk = bytes(_CHUNK)
    with socket.create_connection((host, port), LIMIT) as stream:
        deadline = time.perf_counter() + seconds
        while time.perf_counter() < deadline:
            stream.sendall(chunk)
