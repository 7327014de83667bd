"""Handshakes: connections that fail before they are authenticated, from a ROUTER's monitor.

A peer without keys, or with the keys of another service, fails before the authenticator is asked.
ZeroMQ reports only the local end of such a connection, so the peer's address is read when it is
accepted. One I/O thread produces the events, so a failed handshake is followed by the end of its
own connection.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import zmq

if TYPE_CHECKING:
    from gradsum.proto.transport.authenticator import Authenticator

EVENTS: Final = (
    zmq.EVENT_ACCEPTED | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
"""Monitor events that ``saw`` needs, in addition to EVENT_DISCONNECTED."""

_FOREIGN: Final = (
    "with the keys of another service was refused",
    "copy this service's key folder to it",
)
_NONE: Final = "without keys was refused", "if it belongs to gradsum, start it with --keys DIR"
_CLOSED: Final = (
    "ended during the handshake",
    "the peer may have exited or only probed the port; if it has no keys, start it with --keys DIR",
)
"""A peer without keys may close the connection before its greeting is read."""


class Handshakes:
    """The handshakes of one ROUTER."""

    __slots__ = ("_authenticator", "_failed", "_hosts")

    def __init__(self, authenticator: Authenticator) -> None:
        self._authenticator = authenticator
        self._hosts: dict[int, str] = {}  # by descriptor
        self._failed: tuple[str, str] | None = None

    def saw(self, event: Mapping[str, Any]) -> None:
        """Take an event of the monitor; they must come in order."""
        kind, value = event["event"], int(event["value"])
        if kind == zmq.EVENT_ACCEPTED:
            self._hosts[value] = _host_of(value)
        elif kind == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            mismatch = value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH
            self._failed = _NONE if mismatch else _FOREIGN
        elif kind == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            self._failed = _CLOSED
        elif kind == zmq.EVENT_DISCONNECTED:
            host, failed = self._hosts.pop(value, ""), self._failed
            self._failed = None
            if failed is not None:
                self._authenticator.turned_away(host, *failed)


def _host_of(descriptor: int) -> str:
    """Address of the peer; "" if the connection has ended."""
    try:
        with socket.socket(fileno=os.dup(descriptor)) as copy:
            return str(copy.getpeername()[0]).removeprefix("::ffff:")
    except (OSError, IndexError):
        return ""
