"""Pairs that connect in one direction or in none, and connections that are lost."""

import threading
import time

import pytest

from gradsum.errors import PeerLost, Unreachable
from gradsum.proto import kernels, sealing
from gradsum.proto.address import Address, Advertised
from gradsum.proto.transport.ports import find_lasting_port
from gradsum.proto.transport.reach import Failure
from gradsum.worker.exchange.mailbox import BACKGROUND, FOREGROUND
from gradsum.worker.exchange.reachability import Reachability, list_targets
from tests.support.polling import until
from tests.worker.exchange.faults import (
    HASTY,
    HOST,
    damage_bodies,
    receive,
    refuse_tickets,
    reset_accepted,
)
from tests.worker.naive import LIMIT


@pytest.mark.parametrize(
    ("settings", "is_native"),
    [
        ({"payload_threads": 2}, True),
        ({"keys": None, "collectives": "allreduce"}, True),
        ({}, False),
    ],
)
def test_a_closed_rank_exchanges_with_all_on_both_lanes(run, monkeypatch, settings, is_native):
    monkeypatch.setattr(sealing, "REKEY_MESSAGES", 7)
    if not is_native:
        monkeypatch.setattr(kernels, "native", None)
    payloads = [bytes([number]) * 9000 * number for number in range(20)]
    routes = [(rank, lane) for rank in range(3) for lane in (FOREGROUND, BACKGROUND)]

    def work(peers):
        own = [(rank, lane) for rank, lane in routes if rank != peers.rank]
        for _ in range(2):  # during the handshakes, and after them
            for payload in payloads:
                for rank, lane in own:
                    peers.send(rank, str(lane), None, [scratch := bytearray(payload)], lane)
                    scratch[:] = bytes(len(scratch))
            for payload in payloads:
                for rank, lane in own:
                    assert bytes(*receive(peers, rank, str(lane)).frames) == payload
        return sorted(link[:2] for link in peers.mailbox._routes if link.is_callback)

    both = [(2, FOREGROUND), (2, BACKGROUND)]
    assert run(work, closed=[2], **settings) == [both, both, []]


@pytest.mark.parametrize("lane", [FOREGROUND, BACKGROUND])
@pytest.mark.parametrize("closed", [0, 2])
def test_first_messages_arrive_although_their_sender_exits(run, closed, lane):
    def work(peers):
        if peers.rank == 0:
            for number in range(3000):  # more than ZeroMQ queues by default
                peers.send(2, "x", number, (), lane)
            peers.flush()
            return peers._flushed | peers._exited
        if peers.rank == 2:
            until(lambda: peers.has_exited(0), LIMIT)
            return [message.value for message in peers.take_arrived(0, "x")]
        return None

    told, _, received = run(work, closed=[closed])
    assert 2 in told and received == list(range(3000))


def test_a_sender_does_not_wait_for_a_reader(run):
    def work(peers):
        if peers.rank == 2:
            return receive(peers, 1).value
        if peers.rank == 0:
            return None
        box, is_waiting = peers.mailbox, threading.Event()

        def wait_until_woken(_):
            del box._reading.poll
            is_waiting.set()
            until(lambda: box._wake_reader in box._reading.poll(1000), LIMIT)

        until(lambda: peers.has_exited(0), LIMIT)
        box._reading.poll = wait_until_woken
        assert is_waiting.wait(LIMIT)
        peers.send(2, "x", "sent")
        return None

    assert run(work, closed=[2])[2] == "sent"


def test_a_message_that_is_always_altered_on_a_callback_fails_the_job(run, monkeypatch):
    def work(peers):
        peers.session.barrier()
        if peers.rank == 1:
            damage_bodies(monkeypatch, lambda pipe: pipe is peers.mailbox._inbox)
            peers.send(2, "x", None)
        until(lambda: peers.failure, LIMIT)
        peers.check("", ())

    with pytest.raises(PeerLost, match=r"between rank 2 and rank 1 .*authentication"):
        run(work, closed=[2])


def test_a_pair_without_a_direction_fails_only_when_it_is_needed(run):
    seen = []

    def work(peers):
        find = peers.reachability.find_separated_pair
        seen.append((find(range(3)), find([0, 2])))
        peers.session.barrier()
        if peers.rank == 1:
            peers.send(2, "x", None)
            until(lambda: peers.failure, LIMIT)
            peers.check("", ())

    with pytest.raises(Unreachable, match=r"(?s)rank 1 at .* and rank 2 at .*--no-encrypt"):
        run(work, closed=[1, 2], connect_timeout=3.0)
    assert seen == [((1, 2), None)] * 3


def lose_connections(peers):
    """Let rank 1 reset and refuse the connections of rank 2, and wait until that has noticed."""
    peers.session.barrier()
    if peers.rank == 1:
        refuse_tickets(peers.mailbox)
        assert reset_accepted(peers.mailbox, 2)
    if peers.rank == 2:
        until(lambda: peers.mailbox.contacts.disconnected, LIMIT)
        time.sleep(2 * HASTY["lease"])
        peers.poll()
    peers.session.barrier()


@pytest.mark.parametrize("closed", [(), (2,)])
def test_a_job_outlasts_the_loss_of_an_idle_connection(run, closed):
    def work(peers):
        lose_connections(peers)
        return peers.failure

    assert run(work, closed, shutdown_timeout=0.5, **HASTY) == [None] * 3


@pytest.mark.parametrize(("closed", "sender"), [((), 2), ((2,), 1)])
def test_a_message_on_a_lost_connection_fails_the_job(run, closed, sender):
    def work(peers):
        lose_connections(peers)
        if peers.rank == sender:
            peers.send(3 - sender, "x", None)
            until(lambda: peers.failure, LIMIT)
            peers.check("", ())
        peers.session.barrier()

    with pytest.raises(PeerLost, match=f"rank {sender} has lost its connection"):
        run(work, closed, **HASTY)


def test_an_exit_does_not_wait_long_for_the_answer_on_an_idle_connection(run):
    def work(peers):
        peers.session.barrier()
        if peers.rank == 1:
            peers.mailbox._read_message = lambda *_: None  # neither an answer nor a receipt
        until(lambda: not peers.mailbox.is_sending(1), LIMIT)
        peers.session.barrier()
        if peers.rank == 0:
            peers.flush()
            assert peers.mailbox.is_sending(1)
        peers.session.barrier()

    run(work, shutdown_timeout=0.3, stall_timeout=2 * LIMIT)


def test_workers_fill_the_range_and_then_take_ephemeral_ports(run):
    port = find_lasting_port()

    def work(peers):
        for rank in peers.others:
            peers.send(rank, "x", peers.mailbox.address.port)
        return [peers.mailbox.address.port, *(receive(peers, n).value for n in peers.others)]

    assert run(work, ports=[port])[0].count(port) == 1


def test_a_range_that_is_closed_is_not_used_and_mapped_ports_are_announced():
    def create(*failed):
        targets = list_targets([HOST], Advertised("gateway", ((7712, 41877),)), [7712])
        failures = [Failure(1, 0, number, Address(HOST, 1), "refused") for number in failed]
        return Reachability(0, 0, targets, failures, {0: 0, 1: 1})

    assert [create(*each).ports for each in ((), (0,), (1,), (0, 1))] == [
        [7712],
        [7712],
        [],
        [7712],
    ]
    mapped = create(0)
    for port, outer, is_open in (7712, 41877, True), (40000, 40000, False):
        mapped.listings = {0: mapped.describe_port(Address(HOST, port))}
        assert (mapped.listings[0].outer, mapped.can_dial(1, 0)) == (("gateway", outer), is_open)
