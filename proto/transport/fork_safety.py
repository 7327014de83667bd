"""Fork safety: forked children close their copies of this process's connections.

The children of a data loader survive a killed parent by seconds. With a copy of its connection they
would keep it open, and the other processes would notice the loss only then.
"""

from __future__ import annotations

import ipaddress
import os
import socket as bsd
import weakref
from contextlib import suppress

from gradsum.proto.address import Address
from gradsum.proto.transport.descriptors import borrow_socket
from gradsum.proto.transport.sockets import resolve


def close_in_forked_children(owner: object, *addresses: Address) -> None:
    """Make forked children close their connections to these addresses, while ``owner`` is alive."""
    peers = {(_number(resolve(address.host)), address.port) for address in addresses}
    alive = weakref.ref(owner)

    def after_fork() -> None:
        if alive() is not None:
            _close(peers)

    os.register_at_fork(after_in_child=after_fork)


def _number(host: str) -> str:
    """Normalize an IP address, so that ``::ffff:10.0.0.1`` equals ``10.0.0.1``."""
    found = ipaddress.ip_address(host.partition("%")[0])
    return str(getattr(found, "ipv4_mapped", None) or found)


def _close(peers: set[tuple[str, int]]) -> None:
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError), borrow_socket(int(name)) as found:  # no socket, or not connected
            if found.family in (bsd.AF_INET, bsd.AF_INET6):
                host, port, *_ = found.getpeername()
                if (_number(host), port) in peers:
                    found.close()
