"""The worker's side of memory that servers share: a mapped sum survives its server's death."""

from __future__ import annotations

import pytest
import zmq

from gradsum.config import load
from gradsum.proto import data
from gradsum.proto.plans import ServerInfo
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.worker.network.connection import Connection
from gradsum.worker.network.server_connections import ServerConnections
from gradsum.worker.network.warm_memory import LEAST
from tests.proto.lender import Lender

HEADER = data.attach("job", 1, 0, 1, 1, b"")._replace(kind=data.PLACED_SUM, length=5)


@pytest.mark.slow
def test_e5_a_mapped_sum_survives_its_server_and_is_unmapped_when_nobody_needs_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    memory = SharedMemory(True)
    servers = ServerConnections(context, zmq.Poller(), load({}, {}), memory, None)
    lenders = {number: Lender(b"sum %d" % number) for number in (0, 1)}
    try:
        for _ in servers.missing(ServerInfo(n, 1, "", "", 1.0) for n in lenders):
            pass

        def receive(connection: Connection) -> tuple[data.Header, memoryview, int]:
            return HEADER, memoryview(lenders[connection.info.number].place), 0

        monkeypatch.setattr(Connection, "receive", receive)
        received = [next(servers.receive(connection)) for connection in servers]
        sums = [one[1] for one in received if one is not None]
        lenders[1].kill()
        servers.drop(1)
        assert sums == [b"sum 0", b"sum 1"]
        received.clear()
        sums.clear()
        assert [lender.mapped for lender in lenders.values()] == [True, False]
    finally:
        for lender in lenders.values():
            lender.kill()
        memory.close()
        context.destroy(linger=0)


def test_a_server_that_comes_back_by_another_number_sees_a_later_generation() -> None:
    """It may still read what the old connection has sent, and must not prefer it to the new one."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    servers = ServerConnections(context, zmq.Poller(), load({}, {}), SharedMemory(False), None)
    try:
        seen = []
        for number in (0, 1):
            place = ServerInfo(number, 1, "tcp://127.0.0.1:9", "tcp://127.0.0.1:9", 1.0)
            assert list(servers.missing([place])) == [number]
            seen += [servers.renew(number)[0], servers.renew(number)[0]]
            servers.drop(number)
        assert seen == sorted(set(seen))
    finally:
        servers.close()
        context.destroy(linger=0)


def test_closed_connections_are_not_polled() -> None:
    """zmq would read descriptor 0 in their place."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    poller = zmq.Poller()
    servers = ServerConnections(context, poller, load({}, {}), SharedMemory(False), None)
    for number in servers.missing(
        [ServerInfo(n, 1, "tcp://127.0.0.1:9", "tcp://127.0.0.1:9", 1.0) for n in range(2)]
    ):
        servers.renew(number)
    assert len(poller.sockets) == 4
    servers.close()
    assert poller.sockets == []
    context.destroy(linger=0)


def test_payloads_that_came_by_tcp_are_kept_warm_and_mapped_ones_are_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A mapped one would keep the server from using its memory again."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    servers = ServerConnections(context, zmq.Poller(), load({}, {}), SharedMemory(False), None)
    payload = memoryview(bytes(LEAST))
    placed = HEADER._replace(length=LEAST)
    monkeypatch.setattr(SharedMemory, "read", lambda *_: payload)
    try:
        assert list(servers.missing([ServerInfo(0, 1, "", "", 1.0)])) == [0]
        (connection,) = servers
        for header, held in ((placed, 0), (placed._replace(kind=data.SUM), LEAST)):
            received = header, payload, 0
            monkeypatch.setattr(Connection, "receive", lambda _, received=received: received)
            found = next(servers.receive(connection))
            assert found == (header._replace(kind=data.SUM), payload, 0)
            assert servers.warm.nbytes == held
    finally:
        context.destroy(linger=0)
