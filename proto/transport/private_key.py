"""The private key of a service that a launcher has started on loopback without keys.

It keeps out the machine's other users, and one key serves all roles. It is in no file, so it ends
with its service, and needs no directory that is private, writable or the same for all processes.

- A launcher passes it to its own children in a variable, along with the coordinator's address.
- Other processes ask the coordinator, on an abstract Unix socket that is named after that address.
  Like loopback, such a name belongs to one network namespace.
- Both ends ask the kernel who the other is. Only the same user and root get the key, and nobody
  accepts one from another user. Root accepts one from the user who listens on that port.
"""

from __future__ import annotations

import ipaddress
import os
import re
import secrets
import select
import socket
import struct
import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from gradsum.proto.address import Address, is_loopback, parse_addresses
from gradsum.settings.table import Settings

VARIABLE: Final = "GRADSUM_PRIVATE_KEY"
"""It holds ``KEY@ADDRESS``, or only ``KEY`` for a coordinator that has yet to listen."""

TIMEOUT: Final = 1.0  # seconds to wait for a key, which a suspended process never sends

_KEY_BYTES: Final = 32
_KEY: Final = re.compile(rb"[0-9a-f]{64}")
_CREDENTIALS: Final = struct.Struct("iII")  # process, user and group
_RETRY: Final = 0.2  # seconds between two attempts to take a name that is in use
_LISTEN: Final = "0A"  # the state of a listening socket in /proc/net/tcp


def create() -> str:
    """Return a new key."""
    return secrets.token_hex(_KEY_BYTES)


def create_variables(settings: Settings | None) -> dict[str, str]:
    """Return the variable with a new key for a launcher's coordinator, if that needs one."""
    if settings is None or settings.keys or settings.insecure:
        return {}
    return {VARIABLE: create()}


def is_valid(key: str) -> bool:
    """Return whether a text has the form of a key."""
    return _KEY.fullmatch(os.fsencode(key)) is not None


def tie_to(env: Mapping[str, str], address: str) -> dict[str, str]:
    """Return the variable for members of the coordinator at ``address``, if ``env`` has a key.

    They then never connect there without a key, even if another user takes the port. With
    ``--failover``, the coordinator may be that of another launcher, which has its own key.
    """
    own = env.get(VARIABLE, "")
    if not is_valid(own):
        return {}
    return {VARIABLE: f"{find(parse_addresses(address)) or own}@{address}"}


def name_socket(address: Address) -> str:
    """Return the name under which the coordinator at a loopback address offers its key."""
    host = ipaddress.ip_address("127.0.0.1" if address.host == "localhost" else address.host)
    mapped = host.ipv4_mapped if isinstance(host, ipaddress.IPv6Address) else None
    return f"gradsum-key-{Address(str(mapped or host), address.port)}"


def find(addresses: Iterable[Address], timeout: float = TIMEOUT) -> str | None:
    """Return the key of the first of these coordinators that gives it to this user, if any."""
    for address in addresses:
        if is_loopback(address.host):
            if key := _fetch(address, timeout):
                return key
    return None


def _fetch(address: Address, timeout: float) -> str | None:
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(timeout)
        connection.connect(f"\0{name_socket(address)}")
        holder, user = _read_user(connection), os.geteuid()
        if holder == user or (user == 0 and _list_listening_users(address.port) == {holder}):
            key = connection.recv(2 * _KEY_BYTES, socket.MSG_WAITALL)
            return key.decode() if _KEY.fullmatch(key) else None
    return None


def _read_user(connection: socket.socket) -> int:
    data = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(data)[1])


def _list_listening_users(port: int) -> set[int]:
    users = set()
    for table in "tcp", "tcp6":
        with suppress(OSError):
            for line in Path("/proc/net", table).read_text().splitlines()[1:]:
                _, local, _, state, _, _, _, user, *_ = line.split()
                if state == _LISTEN and local.endswith(f":{port:04X}"):
                    users.add(int(user))
    return users


class Offer:
    """Gives this user's processes the key of the coordinator at ``address``, from a thread.

    If another process has the name of that address, this one takes it once it is free.

    Attributes:
        is_listening: Whether it has the name.
    """

    def __init__(self, address: Address, key: str) -> None:
        self._name, self._key = f"\0{name_socket(address)}", key.encode()
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.setblocking(False)
        self._is_closed = threading.Event()
        self.is_listening = self._listen()
        self._thread = threading.Thread(target=self._serve, name="gradsum-key", daemon=True)
        self._thread.start()

    def _listen(self) -> bool:
        try:
            self._listener.bind(self._name)
            self._listener.listen(socket.SOMAXCONN)
        except OSError:
            return False
        return True

    def _serve(self) -> None:
        while not self.is_listening and not self._is_closed.wait(_RETRY):
            self.is_listening = self._listen()
        requests = select.poll()
        requests.register(self._listener, select.POLLIN)
        while not self._is_closed.is_set():
            requests.poll()
            try:
                connection, _ = self._listener.accept()
            except OSError:  # it has no descriptor left, or is closing
                self._is_closed.wait(_RETRY)
                continue
            with connection, suppress(OSError):
                if _read_user(connection) in (os.geteuid(), 0):
                    connection.send(self._key, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def close(self) -> None:
        """Release the name."""
        self._is_closed.set()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # which wakes the thread
        self._thread.join(TIMEOUT)
        self._listener.close()
