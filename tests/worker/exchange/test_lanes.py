"""Background messages have their own connection, with the guarantees of the first."""

import socket
import threading

import pytest

from gradsum.errors import PeerLost
from gradsum.proto import sealing
from gradsum.proto.transport.descriptors import borrow_socket
from gradsum.proto.transport.pipes import Pipe
from gradsum.worker.exchange import open_exchange
from gradsum.worker.exchange.mailbox import BACKGROUND, FOREGROUND
from tests.proto.channels import CIPHERS
from tests.worker.naive import LIMIT, NaiveCluster


def run(size, work, **settings):
    cluster = NaiveCluster(size, collectives="all", keys="unread", **settings)
    return cluster.run(lambda client: work(open_exchange(client).links[0]))


def open_lane(peers):
    """Dial the background lane from rank 0 to rank 1, and return its pipe on rank 0."""
    if peers.rank == 1:
        peers.receive(0, "slow", "x")
        return peers.send(0, "fast", None)
    peers.send(1, "slow", None, (), BACKGROUND)
    peers.receive(1, "fast", "x")
    return peers.mailbox._outboxes[BACKGROUND].connections[1].pipes[0]


@pytest.mark.parametrize("cipher", CIPHERS)
def test_a_lane_is_dialed_on_demand_and_keeps_its_order(cipher, monkeypatch):
    monkeypatch.setattr(sealing, "REKEY_MESSAGES", 7)
    payloads = [bytes([number]) * 5000 * number for number in range(30)]

    def work(peers):
        for _ in range(2 if peers.rank < 2 else 0):  # during the handshake, and after it
            for payload in payloads:
                peers.send(
                    1 - peers.rank, "slow", None, [scratch := bytearray(payload)], BACKGROUND
                )
                scratch[:] = bytes(len(scratch))
            for payload in payloads:
                assert bytes(*peers.receive(1 - peers.rank, "slow", "x").frames) == payload
        return [peers.mailbox.list_lanes(rank) for rank in peers.others]

    one, both = [FOREGROUND], [FOREGROUND, BACKGROUND]
    assert run(3, work, cipher=cipher, payload_threads=2) == [[both, one], [both, one], [one, one]]


def test_a_stuck_lane_delays_the_exit_but_no_other_message():
    is_stuck, may_continue = threading.Event(), threading.Event()

    def work(peers):
        if (pipe := open_lane(peers)) is None:
            assert peers.receive(0, "fast", "x").value == "overtakes"
            while not peers._ended_lanes[0]:
                assert peers.read(lambda: peers._ended_lanes[0], LIMIT)
            assert not peers._exited
            may_continue.set()
            return peers.receive(0, "slow", "x").value

        def send_late(*message):
            is_stuck.set()
            return may_continue.wait(LIMIT) and Pipe.send(pipe, *message)

        pipe.send = send_late
        sender = threading.Thread(target=peers.send, args=(1, "slow", "last", (), BACKGROUND))
        sender.start()
        assert is_stuck.wait(LIMIT)
        peers.send(1, "fast", "overtakes")
        peers.flush()
        sender.join(LIMIT)
        return peers._flushed | peers._exited

    assert run(2, work) == [{1}, "last"]


def test_an_altered_background_message_fails_the_job():
    def work(peers):
        if (pipe := open_lane(peers)) is not None:
            pipe.send = lambda head, body, _: Pipe.send(pipe, head, memoryview(bytes(body)[::-1]))
            peers.send(1, "slow", None, (), BACKGROUND)
        peers.receive(1 - peers.rank, "slow", "x", is_concurrent=True)

    with pytest.raises(PeerLost, match=r"between rank 1 and rank 0 .*authentication"):
        run(2, work)


def test_a_lost_background_connection_fails_the_job():
    def work(peers):
        if open_lane(peers) is None:
            _, descriptor = peers.mailbox._listeners.guard._trusted[0].values()
            with borrow_socket(descriptor) as connection:
                connection.shutdown(socket.SHUT_RDWR)
        peers.receive(1 - peers.rank, "slow", "x", is_concurrent=True)

    with pytest.raises(PeerLost, match="rank 0 has lost its connection to rank 1"):
        run(2, work, lease=0.4, suspect=0.2, heartbeat=0.05)
