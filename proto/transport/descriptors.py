"""Access to sockets that other code owns."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def borrow_socket(descriptor: int) -> Iterator[socket.socket]:
    """Yield a socket object for a descriptor, which stays open and keeps its blocking mode.

    Raise OSError if the descriptor is not a socket.
    """
    # Unless it is told that a socket is non-blocking, Python applies ``setdefaulttimeout`` by
    # setting O_NONBLOCK, which all copies of a descriptor share, also those in a parent process.
    borrowed = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)
    try:
        yield borrowed
    finally:
        borrowed.detach()
