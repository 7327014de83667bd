"""A single request to the coordinator, for commands that are not members."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from typing import Any

import zmq

from gradsum.errors import Unreachable
from gradsum.proto.address import Address
from gradsum.proto.control import CONTROL
from gradsum.proto.transport import private_key
from gradsum.proto.transport.key_check import KeyCheck
from gradsum.proto.transport.keys import Keys, find_private_keys
from gradsum.proto.transport.sockets import (
    CONTROL_LIMIT,
    NOW,
    Socket,
    connect_dealer,
    new_context,
    resolve,
)

type Following = tuple[Callable[[Any], bool], float]
"""Tells whether another reply follows this one, and the seconds within which that must arrive."""


class KeysRefused(Unreachable):
    """The coordinator is running, but its keys and those of this process do not match."""


class NoReply(Unreachable):
    """The coordinator has accepted the connection, but has not answered the request."""


class FellSilent(Unreachable):
    """The coordinator has begun to carry out a request, but has not reported its end."""


def request(
    address: Address,
    message: tuple[Any, ...],
    timeout: float,
    keys: Keys | None = None,
    others: tuple[Address, ...] = (),
    following: Following | None = None,
) -> Any:
    """Send a control message to the coordinator and return the first reply, or the last one.

    ``others`` lists alternative addresses of the coordinator. Without ``keys``, its private key is
    used if it has one.

    Raises:
        KeysRefused: As soon as all addresses have refused the keys. It names the key at fault.
        Unreachable: There is no answer in ``timeout`` seconds.
    """
    addresses = address, *others
    if keys is None:
        keys = find_private_keys(addresses, "admin", None, min(timeout, private_key.TIMEOUT))
    try:
        return _request(addresses, message, timeout, keys, following)
    except KeysRefused:  # it may have started meanwhile, or have a name that means loopback
        places = (Address(resolve(host), port) for host, port in addresses)
        if (found := find_private_keys(places, "admin", keys, timeout)) is None:
            raise
    return _request(addresses, message, timeout, found, following)


def _request(
    addresses: tuple[Address, ...],
    message: tuple[Any, ...],
    timeout: float,
    keys: Keys | None,
    following: Following | None,
) -> Any:
    context, check = new_context(), KeyCheck(keys, "admin")

    def wait_for(socket: Socket, flag: int) -> bool:
        deadline = time.monotonic() + timeout
        polled = [(socket, flag), (check.monitors[socket], zmq.POLLIN)]
        while (left := deadline - time.monotonic()) > 0 and len(check.refusals) < len(addresses):
            if any(ready is socket for ready, _ in zmq.zmq_poll(polled, math.ceil(left * 1000))):
                return True
            check.update()
        return bool(socket.poll(0, flag))

    try:
        socket = connect_dealer(
            context, *addresses, max_message=CONTROL_LIMIT, keys=keys, prepare=check.watch
        )
        if wait_for(socket, zmq.POLLOUT):
            with contextlib.suppress(zmq.Again):  # the connection has been refused meanwhile
                socket.send(CONTROL.encode(message), NOW)
            if wait_for(socket, zmq.POLLIN):
                return _receive_last(socket, addresses[0], following)
        raise _explain_silence(check, addresses, timeout, keys)
    finally:
        check.close()
        context.destroy(linger=0)


def _receive_last(socket: Socket, address: Address, following: Following | None) -> Any:
    reply = CONTROL.decode(socket.recv())
    while following is not None and following[0](reply):
        if not socket.poll(math.ceil(following[1] * 1000)):
            raise FellSilent(
                f"the coordinator has accepted the request, but has been silent for "
                f"{following[1]:g} s, so its outcome is unknown",
                peer=str(address),
                hint="repeat the command if the coordinator still runs, or see the workers' logs",
            )
        reply = CONTROL.decode(socket.recv())
    return reply


def _explain_silence(
    check: KeyCheck, addresses: tuple[Address, ...], timeout: float, keys: Keys | None
) -> Unreachable:
    """Return the error for a missing answer, with what the handshakes say about it."""
    where = " or ".join(map(str, addresses))
    text = f"no answer from the coordinator at {where}"
    if check.refusal and not check.is_accepted:
        cause, hint = check.refusal
        return KeysRefused(f"{text}: {cause}", peer=where, hint=hint)
    text += f" in {timeout:g} s"
    if check.is_accepted is False:
        cause, hint = check.explain_failure(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)
        return Unreachable(f"{text}: {cause}", peer=where, hint=hint)
    hint = "is it running there? start it with: gradsum coordinator --bind HOST:PORT"
    if len(addresses) > 1:
        hint = (
            "is it running there? A job with --failover may have finished, or moved to the "
            "addresses that its launchers print"
        )
    if keys is None:
        hint += "; if it was started with keys, add --keys DIR"
    return (NoReply if check.is_accepted else Unreachable)(text, peer=where, hint=hint)
