"""Liveness: answers the coordinator's probes even if Python is busy.

A call into C that holds the GIL for minutes, such as json.load of a large file, stops all Python
threads. This connection needs none: a ZeroMQ proxy, in a thread that stays in C, returns every
message to its sender. The kernel's keepalive is not enough: it also answers for a process that is
stopped. The proxy has a context of its own, because it ends with its context.

A ROUTER ignores a connection whose name it still knows from a broken one. Then there is no answer,
and the lease timeout applies.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import threading
from collections.abc import Sequence, Sized
from typing import Final

import zmq

from gradsum.proto.address import Address
from gradsum.proto.releases import PULSE_BYTES, RELEASE
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.sockets import (
    CONTROL_LIMIT,
    Context,
    Socket,
    connect,
    new_context,
    new_dealer,
)

_PREFIX: Final = b"pulse"

log = logging.getLogger("gradsum.pulse")


def new_name() -> bytes:
    """Return a random routing ID, so that no other process can answer this one's liveness
    probes. It ends with this process's release."""
    return _PREFIX + secrets.token_bytes(PULSE_BYTES - len(_PREFIX)) + RELEASE.encode()


def is_greeting(name: bytes, parts: Sequence[Sized]) -> bool:
    """Return whether a message is the empty one with which each liveness connection begins."""
    return name.startswith(_PREFIX) and list(map(len, parts)) == [0]


class Liveness:
    """A connection with routing ID ``name`` that echoes the coordinator's liveness probes."""

    def __init__(self, name: bytes, heartbeat: float, keys: Keys | None) -> None:
        self._name = name
        self._heartbeat = heartbeat
        self.keys = keys
        self._context: Context | None = None

    def answer(self, places: Sequence[Address]) -> None:
        """Start echoing liveness probes from these addresses, replacing any earlier ones."""
        self.close()
        if not places:
            return
        context = new_context()
        try:
            socket = new_dealer(
                context,
                max_message=CONTROL_LIMIT,
                heartbeat=self._heartbeat,
                keys=self.keys,
                several=True,  # else libzmq greets only on the first connection
                name=self._name,
            )
            socket.setsockopt(zmq.PROBE_ROUTER, 1)  # a silent connection would be closed
            for place in places:
                connect(socket, place)
            thread = threading.Thread(
                target=_send_back, args=(socket,), name="gradsum-pulse", daemon=True
            )
            thread.start()
        except (zmq.ZMQError, RuntimeError) as error:  # no descriptor or thread left
            log.warning(
                "no liveness thread: holding the GIL for long will look like a crash: %s", error
            )
            context.destroy(0)
            return
        self._context = context

    def close(self) -> None:
        """Stop echoing liveness probes."""
        context, self._context = self._context, None
        if context is not None:
            context.term()


def _send_back(socket: Socket) -> None:
    with contextlib.suppress(zmq.ContextTerminated):
        zmq.proxy(socket, socket)
    socket.close(0)
