"""The TCP sockets of Gloo and of torch's store, for which torch has no interface.

They are found among this process's open files. Unlike those of Python and ZeroMQ, Gloo's sockets
are inheritable. The store's are known by its port.

A firewall or NAT forgets a connection that is idle for minutes. TCP keepalive at one end prevents
that, and the library notices nothing of it. Accepted connections inherit it from their listener.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

PROBE_INTERVAL: Final = 3  # seconds
# Unanswered probes close a connection after these seconds. An outage must not do that early.
_ACCEPTED_OUTAGE: Final = 86_400
_CLIENT_OUTAGE: Final = 3_600  # it is the only deadline of some calls of the store
_SYN_SENT: Final = b"\x02"
_SO_PEERNAME: Final = 28  # unlike getpeername(), it also works while a socket connects
_ADDRESS_BYTES: Final = {socket.AF_INET: 16, socket.AF_INET6: 28}

Endpoint = tuple[str, int]


def keep_gloo_alive() -> None:
    """Keep the connections alive that this process's Gloo backends have accepted or will accept."""
    listeners = set()
    for each, is_native in _list_sockets():
        with suppress(OSError):
            if not is_native or not each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                continue
            address = each.getsockname()
            is_done = each.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            if not is_done and not ipaddress.ip_address(address[0]).is_unspecified:
                _enable_keepalive(each, _ACCEPTED_OUTAGE)
                listeners.add(address)
    for each, _ in _list_sockets() if listeners else ():
        with suppress(OSError):
            if each.getsockname() in listeners:
                _enable_keepalive(each, _ACCEPTED_OUTAGE)


def keep_store_clients_alive(port: int | None) -> None:
    """Keep this process's connections to the store at this port alive."""
    for each, _ in _list_sockets():
        with suppress(OSError):
            if each.getpeername()[1] == port:
                _enable_keepalive(each, _CLIENT_OUTAGE)


def keep_store_alive(port: int) -> None:
    """Keep all present and later connections of a store alive, if this process hosts it."""
    for each, _ in _list_sockets():
        with suppress(OSError):
            if each.getsockname()[1] == port:
                _enable_keepalive(each, _ACCEPTED_OUTAGE)


def list_unanswered() -> set[Endpoint]:
    """Return the addresses to which native libraries are trying to connect."""
    found = set()
    for each, is_native in _list_sockets():
        with suppress(OSError):
            if is_native and each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == _SYN_SENT:
                raw = each.getsockopt(socket.SOL_SOCKET, _SO_PEERNAME, _ADDRESS_BYTES[each.family])
                found.add(decode_address(raw))
    return found


def decode_address(raw: bytes) -> Endpoint:
    """Return the host and port of a ``struct sockaddr``. Raise ValueError unless it is for IP."""
    family, port = int.from_bytes(raw[:2], sys.byteorder), int.from_bytes(raw[2:4], "big")
    return socket.inet_ntop(family, raw[4:8] if family == socket.AF_INET else raw[8:24]), port


def _enable_keepalive(connection: socket.socket, outage: int) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * outage)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_INTERVAL)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_INTERVAL)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def _list_sockets() -> Iterator[tuple[socket.socket, bool]]:
    """Yield a short-lived duplicate of each IP socket, and whether the original is inheritable."""
    try:
        descriptors = list(map(int, os.listdir("/proc/self/fd")))
    except OSError:
        return
    for descriptor in descriptors:
        with suppress(OSError):  # it has been closed meanwhile
            # Closing the duplicate of a file would release the locks on it.
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                with _duplicate_socket(descriptor) as duplicate:
                    if duplicate.family in _ADDRESS_BYTES:
                        yield duplicate, os.get_inheritable(descriptor)


def _duplicate_socket(descriptor: int) -> socket.socket:
    duplicate = os.dup(descriptor)
    try:
        # With this type Python leaves the blocking mode alone, even after setdefaulttimeout().
        return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=duplicate)
    except OSError:
        os.close(duplicate)
        raise
