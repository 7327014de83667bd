"""Each further lane has its own connection, with the guarantees of the first."""

import threading

import pytest

from gradsum.errors import PeerLost
from gradsum.proto import sealing
from gradsum.proto.transport.pipes import Pipe
from gradsum.worker.exchange import exchange, open_exchange
from gradsum.worker.exchange.mailbox import BACKGROUND, FOREGROUND, SUM_LANES
from tests.proto.channels import CIPHERS
from tests.support.polling import until
from tests.worker.exchange.faults import HASTY, damage_bodies, refuse_tickets, reset_accepted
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
    return peers.mailbox._outboxes[BACKGROUND].outlets[1].pipe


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


def test_a_background_message_that_is_always_altered_fails_the_job(monkeypatch):
    def work(peers):
        if (first := open_lane(peers)) is not None:
            damage_bodies(monkeypatch, lambda pipe: pipe._poller is first._poller)
            peers.send(1, "slow", None, (), BACKGROUND)
        peers.receive(1 - peers.rank, "slow", "x", is_concurrent=True)

    with pytest.raises(PeerLost, match=r"between rank 1 and rank 0 .*authentication"):
        run(2, work)


def test_a_lost_background_connection_fails_the_job():
    def work(peers):
        if open_lane(peers) is None:
            refuse_tickets(peers.mailbox)
            assert reset_accepted(peers.mailbox, 0, BACKGROUND) == 1
        peers.receive(1 - peers.rank, "slow", "x", is_concurrent=True)

    with pytest.raises(PeerLost, match="rank 0 has lost its connection to rank 1"):
        run(2, work, **HASTY)


def test_lanes_cost_nothing_until_they_are_opened():
    def work(peers):
        box, lanes = peers.mailbox, SUM_LANES[:3]
        assert list(box._outboxes) == [FOREGROUND] and len(box._inlets) == 1
        peers.session.barrier()
        peers.open_lanes(1 - peers.rank, lanes)
        until(lambda: len(box._inlets) == 4, LIMIT)
        peers.session.barrier()
        return box.list_lanes(1 - peers.rank) == list(box._outboxes) == [FOREGROUND, *lanes]

    assert run(2, work) == [True, True]


def test_a_first_message_does_not_wait_for_the_tick_of_the_monitor(monkeypatch):
    monkeypatch.setattr(exchange, "CHECK_INTERVAL", 10 * LIMIT)

    def work(peers):
        for lane in SUM_LANES:
            if peers.rank == 0:
                peers.send(1, "x", lane, (), lane)
            else:
                until(lambda: peers.has_arrived(0, "x"), LIMIT)  # only the monitor reads
                assert [each.value for each in peers.take_arrived(0, "x")] == [lane]
            peers.session.barrier()

    run(2, work)
