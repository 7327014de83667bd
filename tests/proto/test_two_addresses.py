"""A member keeps to one of two addresses of a coordinator, as one of 0.8 requires."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack

import pytest

from gradsum.proto.address import Address
from gradsum.proto.control import CONTROL, Welcome
from gradsum.proto.transport.coordinator_client import CoordinatorClient
from gradsum.proto.transport.liveness import new_name
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.pump import create_poller
from gradsum.proto.transport.sockets import CONTROL_LIMIT, bind_also, bind_router, new_context
from gradsum.server.protocol.coordinator_protocol import ServerProtocol
from tests.scheduler.driver import hello
from tests.support.polling import until


@pytest.mark.parametrize("is_native", [False, True])
def test_a_duplicate_address_is_unused_until_the_coordinator_is_silent(is_native: bool) -> None:
    with ExitStack() as stack:
        context = new_context()
        stack.callback(context.destroy, 0)
        router, first = bind_router(context, "127.0.0.1", 0, max_message=CONTROL_LIMIT)
        second = Address("127.0.0.2", first.port)
        bind_also(router, second, safe=True)
        wake = os.eventfd(0, os.EFD_NONBLOCK)
        stack.callback(os.close, wake)
        poller = create_poller(wake) if is_native else Poller()
        stack.callback(poller.close)
        said, now = hello("server", 0, pulse=new_name()), time.monotonic()
        protocol = ServerProtocol(said, "both", 60.0, False, now)
        client = CoordinatorClient(
            protocol, context, poller, [first, second], NameLookup(), heartbeat=0.5, keys=None
        )
        stack.callback(client.close, 0)
        welcome = CONTROL.encode(Welcome("c0ffee", 0, 1, 1, b"token", 0.5, 10.0))

        def exchange() -> bool:
            protocol.outbox[:] = [said]
            client.flush()
            poller.poll(0)
            while router.poll(20):
                peer, data = router.recv_multipart()
                if data:
                    router.send_multipart([peer, welcome])
            if client.socket in poller.poll(20):
                for message in client.receive():
                    protocol.receive(message, 0, 0, now)
            return len(client._link.places) == 1

        until(exchange)
        assert str(first) in protocol.notes[-1] and str(second) in protocol.notes[-1]
        client.follow(now)
        assert len(client._link.places) == 1
        client.follow(now + 60.0)
        assert client._link.places == (first, second)
