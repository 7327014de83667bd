"""A socket whose key was refused tries again, so that it connects once the key is allowed."""

import struct
from unittest.mock import Mock

import pytest
import zmq

from gradsum.proto.address import Address
from gradsum.proto.transport.dealer import Dealer
from gradsum.proto.transport.key_check import KeyCheck
from gradsum.proto.transport.keys import Keys, generate
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.sockets import CONTROL_LIMIT, new_context
from tests.support.held_port import held_port
from tests.support.polling import until

REFUSALS = [zmq.EVENT_HANDSHAKE_FAILED_AUTH, zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL]


class Client:
    """A dealer without a peer, whose handshake events the test supplies.

    Its socket is writable without a connection, as libzmq leaves one whose refusal has arrived
    before ``connect`` returned.
    """

    def __init__(self, context, port, keys):
        self.address = Address("127.0.0.1", port)
        self.dealer = Dealer(
            context, [self.address], NameLookup(), max_message=CONTROL_LIMIT, heartbeat=0, keys=keys
        )
        self.check = KeyCheck(keys, "server")
        self.events = context.socket(zmq.PAIR)
        self.events.bind("inproc://events")
        self.check.monitors[self.dealer.socket] = monitor = context.socket(zmq.PAIR)
        monitor.connect("inproc://events")

    def report(self, *events):
        for event in events:
            head = struct.pack("=HI", event, 0)
            self.events.send_multipart([head, self.address.endpoint.encode()])
        self.check.update(probe=False)

    def is_writable(self):
        return bool(self.dealer.socket.poll(0, zmq.POLLOUT))


@pytest.fixture
def client(tmp_path, no_leaks):
    generate(tmp_path / "keys")
    context = new_context()
    with held_port() as port:
        found = Client(context, port, Keys(tmp_path / "keys", "server"))
        until(lambda: found.dealer.follow(silent=False) or found.is_writable())
        yield found
        context.destroy(linger=0)


@pytest.mark.parametrize("refusal", REFUSALS)
def test_a_refused_socket_that_stays_writable_reconnects(client, refusal):
    assert not client.dealer.follow(silent=True)
    client.report(refusal)
    assert client.dealer.follow(silent=True)
    assert client.is_writable()


@pytest.mark.parametrize("refusal", REFUSALS)
@pytest.mark.parametrize(
    "later", [zmq.EVENT_HANDSHAKE_SUCCEEDED, zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL]
)
def test_an_old_refusal_does_not_end_a_later_connection(client, refusal, later):
    client.report(refusal, later)
    assert client.is_writable()
    assert not client.dealer.follow(silent=True)


@pytest.mark.parametrize(
    ("interval", "expected"),
    [(1.0, [1, 2, 4, 8, 16, 32, 62, 64, 94, 124, 128, 158]), (0.1, [1, 2, 4, 8, 16, 32, 64, 128])],
)
def test_the_pause_between_two_attempts_grows_to_30_seconds(
    client, monkeypatch, interval, expected
):
    clock = Mock()
    monkeypatch.setattr("gradsum.proto.transport.dealer.time", clock)
    attempts = []
    for call in range(1, 160):
        clock.monotonic.return_value = call * interval
        client.report(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
        if client.dealer.follow(silent=True):
            attempts.append(call)
    assert attempts == expected


def test_a_refusal_disconnects_nothing_if_there_are_several_addresses(client, monkeypatch):
    disconnect = Mock()
    monkeypatch.setattr(zmq.Socket, "disconnect", disconnect)
    client.dealer.socket.setsockopt(zmq.IMMEDIATE, 1)
    client.report(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
    assert "does not accept the key" in client.check.refusal[0]
    disconnect.assert_not_called()
