"""Helpers to find free ports, normalize addresses and test whether a port is reachable."""

from __future__ import annotations

import secrets
import socket
from contextlib import suppress
from typing import Final

_UNASSIGNED_PORTS: Final = range(10_000, 20_000)  # Linux assigns ports from 32768 by default
_PORT_ATTEMPTS: Final = 20
_returned_ports: Final[set[int]] = set()  # their callers may not have bound them yet


def free_port(host: str = "127.0.0.1") -> int:
    """Return a free TCP port, for other programs to bind. gradsum's own daemons bind port 0
    instead.

    Raises OSError if the host is not an address of this machine.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])


def can_listen(host: str, port: int) -> bool:
    """Return whether a daemon could listen on an address now."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((host, port))
        return True
    return False


def find_lasting_port() -> int:
    """Return a free TCP port that the kernel will not give to another socket meanwhile.

    Use it if the port is bound only seconds later, for example after importing torch.
    """
    for _ in range(_PORT_ATTEMPTS):
        port = secrets.choice(_UNASSIGNED_PORTS)
        if port in _returned_ports:
            continue
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            _returned_ports.add(port)
            return port
    return free_port()


def numeric(host: str) -> str:
    """Return the full form of a numeric address: 0.0.0.0 for ``0``.

    Names are returned unchanged.
    """
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except OSError:
        return host
    return str(found[0][4][0])


def reachable(host: str, port: int, timeout: float) -> str | None:
    """Try to open a TCP connection. Return None on success, otherwise the error message."""
    try:
        socket.create_connection((host, port), timeout).close()
    except OSError as error:
        return error.strerror or str(error)
    return None
