"""A single request to the coordinator, for commands that are not members."""

from __future__ import annotations

from typing import Any

import zmq

from gradsum.errors import Unreachable
from gradsum.proto.address import Address
from gradsum.proto.control import CONTROL
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.sockets import CONTROL_LIMIT, connect_dealer, new_context


def request(
    address: Address,
    message: tuple[Any, ...],
    timeout: float,
    keys: Keys | None = None,
    others: tuple[Address, ...] = (),
) -> Any:
    """Send a control message to the coordinator and return the first reply.

    ``others`` lists alternative addresses of the coordinator.

    Raises Unreachable with the addresses if there is no answer in ``timeout`` seconds.
    """
    context = new_context()
    try:
        socket = connect_dealer(context, address, *others, max_message=CONTROL_LIMIT, keys=keys)
        limit = int(timeout * 1000)
        if socket.poll(limit, zmq.POLLOUT):
            socket.send(CONTROL.encode(message))
            if socket.poll(limit, zmq.POLLIN):
                return CONTROL.decode(socket.recv())
        where = " or ".join(map(str, (address, *others)))
        raise Unreachable(
            f"no answer from the coordinator at {where} in {timeout:g} s",
            peer=where,
            hint="is it running there? start it with: gradsum coordinator --bind HOST:PORT; "
            "if it was started with keys, add --keys DIR",
        )
    finally:
        context.destroy(linger=0)
