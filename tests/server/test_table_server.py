"""An error in one request costs a table server that connection, or at most that table."""

import signal
import socket
import threading
import time
from contextlib import ExitStack

import numpy as np
import pytest

from gradsum.config import load
from gradsum.errors import ConfigError
from gradsum.proto.codec import pack
from gradsum.proto.handshake import Terms
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.tables import DRAINING, FROM_CONTROL, Done, Fetch, Push, Rejected
from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.sockets import new_context
from gradsum.scheduler.plan.table_placement import Server
from gradsum.server.tables.daemon import TableServer
from gradsum.server.tables.storage import Storage
from gradsum.worker.network.table_connections import Connections
from tests.server.table_requests import OPEN, REDUCE, positions, rows

FETCH = Fetch(3, 0, "weight", -1)


class Client:
    def __init__(self, service):
        self.id = service.server._id
        self.connections = Connections(service.context, service.settings)
        service.stack.callback(self.connections.close)
        self.connections.connect(Server(self.id, str(service.server.address)))

    def call(self, message, body=None):
        self.connections.send(self.id, message, body)
        return self.receive()

    def receive(self):
        deadline = time.monotonic() + 20
        while not (found := self.connections.receive(0.1)):
            assert time.monotonic() < deadline
        return found[0]


class Service:
    """A table server with keys on a thread, and the table of another job, which must survive."""

    def __init__(self, stack, folder):
        generate(folder / "keys")
        silent = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        options = {"coordinator": f"127.0.0.1:{silent.getsockname()[1]}"}
        self.stack, self.settings = stack, load(options | {"keys": str(folder / "keys")}, {})
        self.server, self.context = TableServer(self.settings, 1 << 20), new_context()
        self.codes = []
        thread = self.thread = threading.Thread(
            target=lambda: self.codes.append(self.server.serve())
        )
        for close in (self.context.term, self.server.close, thread.join, self.server.stop):
            stack.callback(close)
        thread.start()
        self.other = self.open_table(key="other")
        self.row = self.read_other()

    def open_table(self, **changes):
        client = Client(self)
        assert client.call(OPEN._replace(**changes)).message == Done(OPEN.req)
        return client

    def read_other(self):
        return bytes(self.other.call(FETCH, positions(5)).body)


@pytest.fixture
def service(tmp_path):
    with ExitStack() as stack:
        yield (service := Service(stack, tmp_path))
        assert service.read_other() == service.row


def fail_once(monkeypatch, name):
    real = getattr(Storage, name)

    def fail(*_):
        monkeypatch.setattr(Storage, name, real)
        raise MemoryError

    monkeypatch.setattr(Storage, name, fail)


def test_an_exception_costs_its_connection(service, monkeypatch):
    first, second = (service.open_table(rank=rank, size=2) for rank in (0, 1))
    fail_once(monkeypatch, "check")
    assert "MemoryError" in first.call(FETCH, positions(5)).message.message
    assert second.call(FETCH, positions(5)).message == Done(FETCH.req)


def test_a_table_that_is_half_updated_is_not_served(service, monkeypatch):
    clients = [service.open_table(rank=rank, size=2) for rank in (0, 1)]
    fail_once(monkeypatch, "update")
    for client in clients:
        client.connections.send(client.id, Push(2), rows(5))
        client.connections.send(client.id, REDUCE)
    for reply in (client.receive().message for client in clients):
        assert (reply.req, reply.kind) == (0, "PeerLost") and "MemoryError" in reply.message
    assert list(service.server._engine._tables) == ["other"]


def test_an_error_in_the_initialization_costs_its_table(service, monkeypatch):
    fail_once(monkeypatch, "initialize")
    assert "lost table 'items' to a MemoryError" in Client(service).call(OPEN).message.message


def test_requests_and_rows_are_unreadable(service, monkeypatch):
    sent, send = [], Pipe.send

    def record(pipe, head, body=None, route=b""):
        sent.append(b"" if body is None else head + bytes(body))
        return send(pipe, head, body, route)

    monkeypatch.setattr(Pipe, "send", record)
    found = service.open_table(job="trial7").call(FETCH, positions(*range(500))).body
    assert len(found) == 4000 and np.frombuffer(found, "f4").all() and sum(map(len, sent)) > 8000
    for secret in (b"trial7", b"items", b"Fetch", b"sgd", bytes(found[:8])):
        assert secret not in b"".join(sent)


def test_a_worker_refuses_less_protection_than_it_has_asked_for(service):
    service.server._terms = Terms()
    assert "disables encryption" in Client(service).call(OPEN).message.message
    service.server._terms = Terms(True, False, ("aes-gcm",))
    client = Client(service)
    client.connections._open[client.id]._terms = Terms(True, False, ("aegis",))
    with pytest.raises(ConfigError, match=r"table server .* requires the cipher 'aes-gcm'"):
        client.call(OPEN)


def test_a_worker_of_protocol_2_is_told_the_upgrade_step(service):
    dialer = service.other.connections._dialer
    pipe = dialer.dial_control(service.server.address, "server")
    pipe.send(pack(("Connect", 2, True, False)))
    assert pipe.socket.poll(20_000)
    reply = FROM_CONTROL.decode(pipe.receive()[0][1])
    assert type(reply) is Rejected and "same release" in reply.hint
    assert f"protocol 2, but this process uses protocol {PROTOCOL}" in reply.message


@pytest.fixture
def ending(tmp_path):
    with ExitStack() as stack:
        yield Service(stack, tmp_path)


@pytest.mark.parametrize(("end", "code"), [("closed", 0), ("second signal", 6), ("overdue", 6)])
def test_t6_a_signaled_server_serves_its_rows_for_as_long_as_it_may(
    ending, end, code, caplog, monkeypatch
):
    service = ending
    monkeypatch.setattr("gradsum.server.tables.daemon._SAME_REQUEST", -1.0)
    for number in (signal.SIGTERM, signal.SIGHUP):
        service.server.handle_signal(number)
    assert service.other.receive().message == DRAINING
    assert service.read_other() == service.row
    if end == "closed":
        service.other.connections.disconnect(service.other.id)
    elif end == "second signal":
        service.server.handle_signal(signal.SIGINT)
    else:
        monkeypatch.setattr("gradsum.server.tables.drain.Drain.is_overdue", lambda *_: True)
    service.thread.join(20)
    assert service.codes == [code]
    assert (f"discarding the rows of '{OPEN.job}/{OPEN.spec.name}'" in caplog.text) == bool(code)
