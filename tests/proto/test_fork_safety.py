"""A killed process's connection closes although its forked children live on."""

from __future__ import annotations

import os
import socket

import pytest

from gradsum.proto.address import Address
from gradsum.proto.transport.fork_safety import close_in_forked_children


@pytest.mark.parametrize("kind", [socket.AF_INET, socket.AF_INET6])
def test_children_hold_no_copy_of_the_connection_and_keep_all_others(kind: int) -> None:
    """Through a socket for both kinds of addresses an IPv4 one looks like ``::ffff:127.0.0.1``."""
    host = "::ffff:127.0.0.1" if kind == socket.AF_INET6 else "127.0.0.1"

    def connect(port: int) -> socket.socket:
        found = socket.socket(kind)
        found.connect((host, port))
        return found

    class Owner:
        pass

    owner = Owner()
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
    connections = [connect(each.getsockname()[1]) for each in listeners]
    ours, other = (each.accept()[0] for each in listeners)
    close_in_forked_children(owner, Address("localhost", listeners[0].getsockname()[1]))
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(writer)
        os.read(reader, 1)  # until the parent closes its end
        os._exit(0)
    try:
        for connection in connections:
            connection.close()
        ours.settimeout(10.0)
        assert ours.recv(1) == b""
        other.settimeout(0.1)
        with pytest.raises(TimeoutError):
            other.recv(1)
    finally:
        os.close(writer)
        os.close(reader)
        os.waitpid(child, 0)
        for each in (*listeners, ours, other):
            each.close()
