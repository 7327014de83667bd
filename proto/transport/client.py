"""A single request to the coordinator, for commands that are not members."""

from __future__ import annotations

import contextlib
import math
import sys
import time
from socket import create_connection
from typing import Any, Final, cast

import zmq

from gradsum.errors import Unreachable
from gradsum.proto.address import Address, parse_address
from gradsum.proto.control import CONTROL
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.sockets import CONTROL_LIMIT, NOW, Socket, connect_dealer, new_context

_OUTCOMES: Final = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED,
    zmq.EVENT_HANDSHAKE_FAILED_AUTH,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL,
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL,
)
_SIGNATURE: Final = b"\xff" + bytes(8) + b"\x7f\x03"  # a ZMTP 3 greeting up to its major version
_MECHANISM: Final = slice(12, 32)  # in a greeting
_GREETING_TIMEOUT: Final = 1.0


def request(
    address: Address,
    message: tuple[Any, ...],
    timeout: float,
    keys: Keys | None = None,
    others: tuple[Address, ...] = (),
) -> Any:
    """Send a control message to the coordinator and return the first reply.

    ``others`` lists alternative addresses of the coordinator.

    Raises Unreachable with the addresses if there is no answer in ``timeout`` seconds. If the
    handshake has failed, the error names the key at fault.
    """
    context, handshakes = new_context(), _Handshakes()
    try:
        socket = connect_dealer(
            context,
            address,
            *others,
            max_message=CONTROL_LIMIT,
            keys=keys,
            prepare=handshakes.watch,
        )
        if handshakes.wait_for(socket, zmq.POLLOUT, timeout):
            with contextlib.suppress(zmq.Again):  # the connection has been refused meanwhile
                socket.send(CONTROL.encode(message), NOW)
            if handshakes.wait_for(socket, zmq.POLLIN, timeout):
                return CONTROL.decode(socket.recv())
        where = " or ".join(map(str, (address, *others)))
        cause, hint = _explain_silence(handshakes.events, keys)
        raise Unreachable(
            f"no answer from the coordinator at {where} in {timeout:g} s{cause}",
            peer=where,
            hint=hint,
        )
    finally:
        handshakes.close()
        context.destroy(linger=0)


class _Handshakes:
    """Collects the outcomes of a socket's handshakes in ``events``, each with its last endpoint."""

    def __init__(self) -> None:
        self.events: dict[int, str] = {}
        self._watched: dict[Socket, Socket] = {}  # by monitor

    def watch(self, socket: Socket) -> None:
        """Start monitoring a socket that has not connected yet."""
        self._watched[socket.get_monitor_socket(sum(_OUTCOMES))] = socket

    def wait_for(self, socket: Socket, flag: int, timeout: float) -> bool:
        """Return whether the socket becomes ready within ``timeout`` seconds."""
        deadline = time.monotonic() + timeout
        polled = [(socket, flag), *((monitor, zmq.POLLIN) for monitor in self._watched)]
        while (left := deadline - time.monotonic()) > 0:
            for ready, _ in zmq.zmq_poll(polled, math.ceil(left * 1000)):
                if ready is socket:
                    return True
                event, endpoint = cast(Socket, ready).recv_multipart()
                self.events[int.from_bytes(event[:2], sys.byteorder)] = endpoint.decode()
        return bool(socket.poll(0, flag))

    def close(self) -> None:
        """Stop monitoring, since an event without a reader would block the I/O thread."""
        for socket in self._watched.values():
            socket.disable_monitor()


def _read_mechanism(endpoint: str) -> bytes:
    """Return the security mechanism in a peer's greeting, or b"" if it sends none.

    A peer that rejects our mechanism may close the connection before it has named its own, and
    ZeroMQ then reports the same as for a wrong key. So this greeting stops before the mechanism.
    """
    with (
        contextlib.suppress(OSError),
        create_connection(parse_address(endpoint), _GREETING_TIMEOUT) as connection,
    ):
        deadline, greeting = time.monotonic() + _GREETING_TIMEOUT, b""
        connection.sendall(_SIGNATURE)
        while time.monotonic() < deadline and (more := connection.recv(64)):
            greeting += more
            if len(greeting) >= _MECHANISM.stop:
                return greeting[_MECHANISM].rstrip(b"\0")
    return b""


def _explain_silence(events: dict[int, str], keys: Keys | None) -> tuple[str, str]:
    """Return what the handshakes say about a missing answer, and the remedy."""
    if not events or zmq.EVENT_HANDSHAKE_SUCCEEDED in events:
        return "", (
            "is it running there? start it with: gradsum coordinator --bind HOST:PORT; "
            "if it was started with keys, add --keys DIR"
        )
    is_other_mechanism = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL in events
    if not is_other_mechanism and (closed := events.get(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)):
        is_other_mechanism = _read_mechanism(closed) == (b"CURVE" if keys is None else b"NULL")
    if keys is None:
        cause = (
            "requires keys" if is_other_mechanism else "closes the connection, as if it has keys"
        )
        return f": it {cause}, and this command has none", (
            "add --keys DIR, or set GRADSUM_KEYS; the directory needs admin.secret and "
            "allowed/coordinator.public from the service's gradsum keygen"
        )
    if zmq.EVENT_HANDSHAKE_FAILED_AUTH in events:
        return f": it does not accept the key {keys.folder / f'{keys.role}.secret'}", (
            f"use the service's own {keys.role}.secret, or add this one's public key to the "
            f"coordinator's keys as allowed/{keys.role}-NAME.public"
        )
    if is_other_mechanism:
        return ": it runs without keys", "leave out --keys, and unset GRADSUM_KEYS"
    return f": it does not prove the key {keys.folder / 'allowed/coordinator.public'}", (
        f"check the address, and that allowed/coordinator.public and {keys.role}.secret are from "
        "this service's gradsum keygen"
    )
