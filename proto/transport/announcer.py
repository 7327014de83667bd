"""Lets a replacement find a job of ``--failover`` on its subnet, once no listed address is left.

The job's machines broadcast their coordinator's port, with a hash of the job's name, its list and
the coordinator's public key. A datagram is only a hint: its sender still has to prove that key.
"""

from __future__ import annotations

import hashlib
import ipaddress
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import psutil

from gradsum.proto.address import Address
from gradsum.proto.transport.keys import Keys

_MAX_DATAGRAMS: Final = 16  # that one call reads


class Announcer:
    """Sends and receives announcements. Without keys or an IPv4 subnet, it does nothing."""

    def __init__(self, bind: str, job: str, listed: Sequence[Address], keys: Keys | None) -> None:
        self._bind, self._port = bind, listed[0].port
        self._broadcast = None if keys is None else find_broadcast(bind)
        key = b"" if keys is None else keys.pinned("coordinator")
        self._tag = hashlib.sha256(key + ascii((job, *map(str, listed))).encode()).digest()
        self._listener: socket.socket | None = None

    def announce(self, port: int) -> None:
        """Tell the subnet that a coordinator of the job listens on a port of this machine."""
        if self._broadcast is None:
            return
        with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            sender.bind((self._bind, 0))
            sender.sendto(self._tag + port.to_bytes(2, "big"), (self._broadcast, self._port))

    def receive(self) -> list[Address]:
        """Listen until ``close``, and return the addresses announced since the last call."""
        found: list[Address] = []
        if self._broadcast is None:
            return found
        with suppress(OSError):  # also if no datagram is left
            if self._listener is None:
                self._listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
                self._listener.setblocking(False)
                self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                self._listener.bind((self._broadcast, self._port))
            for _ in range(_MAX_DATAGRAMS):
                data, (host, _) = self._listener.recvfrom(2 * len(self._tag))
                if data[:-2] == self._tag:
                    found.append(Address(host, int.from_bytes(data[-2:], "big")))
        return found

    def close(self) -> None:
        """Stop listening."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None


def find_broadcast(address: str) -> str | None:
    """Return the broadcast address of the subnet of one of this machine's addresses, if any."""
    for entries in psutil.net_if_addrs().values():
        for entry in entries:
            if entry.family == socket.AF_INET and entry.address == address and entry.netmask:
                subnet = ipaddress.IPv4Interface(f"{address}/{entry.netmask}").network
                if subnet.num_addresses > 2 and not subnet.is_loopback:
                    return str(subnet.broadcast_address)
    return None
