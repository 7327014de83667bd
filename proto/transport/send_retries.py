"""Keeps data connections from resting after their own host has dropped a packet (retries.h)."""

from __future__ import annotations

from contextlib import suppress

from gradsum.errors import ProtocolError
from gradsum.proto import kernels
from gradsum.proto.address import is_loopback
from gradsum.proto.transport.descriptors import borrow_socket
from gradsum.proto.transport.pipes import Pipe


def enable_send_retries(pipe: Pipe, route: bytes = b"") -> None:
    """Retry the sends of the connection whose proof has just arrived, until it is closed.

    This affects only speed. It needs the C extension, and a connection that leaves this host.
    """
    if kernels.native is None:
        return
    with suppress(OSError, LookupError, ValueError, ProtocolError):  # it may be closed already
        descriptor = pipe.find_descriptor(route)
        with borrow_socket(descriptor) as connection:
            own, peer = connection.getsockname()[0], connection.getpeername()[0]
        if peer != own and not is_loopback(str(peer)):
            kernels.native.retry_sends(descriptor)
