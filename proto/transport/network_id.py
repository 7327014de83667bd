"""Identifies the network in which this process binds its addresses."""

from __future__ import annotations

import socket
from typing import Final

from gradsum.proto.shm.segment import machine

_SO_NETNS_COOKIE: Final = 71  # since Linux 5.14


def identify_network() -> str:
    """Return an ID of this boot and network namespace.

    A new namespace often gets the inode number of one that is gone, but never its cookie.
    """
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            cookie = probe.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8).hex()
    except OSError:
        cookie = ""
    return f"{machine() or socket.gethostname()}:{cookie}"
