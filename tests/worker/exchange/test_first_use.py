"""Ranks that are not partners connect at their first message."""

import errno
import socket
import time
from contextlib import closing
from unittest.mock import Mock

import pytest
import torch
import zmq

from gradsum.errors import ConfigError, MismatchError, PeerLost, Unreachable
from gradsum.proto.address import Address
from gradsum.settings.table import Settings
from gradsum.worker.data_parallel.sharded.job import list_partners
from gradsum.worker.exchange import open_exchange
from gradsum.worker.exchange.mailbox import BACKGROUND, FOREGROUND, Mailbox
from tests.support.polling import until
from tests.worker.naive import LIMIT, NaiveCluster

PARTNERS = [[1], [0, 2], [1]]


def run(work, **settings):
    cluster = NaiveCluster(3, collectives="all", keys="unread", **settings)
    return cluster.run(lambda it: work(open_exchange(it, PARTNERS[it.session.rank]).links[0]))


@pytest.fixture
def closed_port():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield Address(*unused.getsockname())


def test_partners_are_few_and_name_each_other():
    assert len(list_partners({rank: bytes([rank // 8]) for rank in range(512)}, 77)) == 7 + 63
    uneven = dict(enumerate([b"a", b"b", b"a", b"c", b"c"]))
    found = [list_partners(uneven, rank) for rank in uneven]
    assert found == [{1, 2, 3}, {0, 3}, {0, 4}, {0, 1, 4}, {2, 3}]


@pytest.mark.parametrize("lane", [FOREGROUND, BACKGROUND])
def test_a_first_message_arrives_although_its_sender_exits(lane):
    def work(peers):
        if peers.rank == 0:
            peers.send(2, "x", None, [b"last"], lane)
        return peers.rank == 2 and bytes(*peers.receive(0, "x", "x").frames)

    assert run(work)[2] == b"last"


def test_the_groups_of_split_models_share_the_exchange():
    def work(client):
        rank = client.session.rank
        open_exchange(client, PARTNERS[rank])
        total = open_exchange(client).group().all_reduce(torch.full((1 << 19,), rank + 1), "x")
        return total.min().item(), total.max().item()

    assert NaiveCluster(3, collectives="all").run(work) == [(6, 6)] * 3


def test_a_failure_reaches_all_ranks_without_new_connections():
    seen = {}

    def work(peers):
        peers.session.barrier()
        if peers.rank == 0:
            peers.announce_failure(MismatchError("differs", hint="agree"))
        until(lambda: peers.failure, LIMIT)
        seen[peers.rank] = type(peers.failure), peers.failure.hint, peers._list_dialed()

    with pytest.raises(MismatchError):
        run(work)
    assert seen == {rank: (MismatchError, "agree", PARTNERS[rank]) for rank in range(3)}


def test_the_coordinator_reports_the_exit_of_an_unconnected_rank():
    def work(peers):
        if peers.rank == 0:
            peers.session.departed = frozenset({2})
            peers.receive(2, "x", "x")

    with pytest.raises(PeerLost, match="rank 2 has exited while rank 0 waits"):
        run(work)


def test_an_unreachable_rank_is_named_with_its_address(closed_port):
    def work(peers):
        if peers.rank == 0:
            peers.mailbox.addresses[2], peers.mailbox._patience = closed_port, 0.0
            peers.send(2, "x", None)
            peers.receive(2, "x", "x")

    with pytest.raises(Unreachable, match=f"rank 2 at {closed_port} could not connect"):
        run(work, lease=0.4, suspect=0.2, heartbeat=0.05)


def test_a_failed_dial_is_repeated(closed_port):
    def work(peers):
        if peers.rank == 0:
            dialer = peers.mailbox._outboxes[FOREGROUND]._dialer
            dial, detours = dialer.dial_data, iter([closed_port])
            dialer.dial_data = lambda address, ticket: dial(next(detours, address), ticket)
            peers.send(2, "x", "late")
        return peers.rank == 2 and peers.receive(0, "x", "x", is_concurrent=True).value

    assert run(work)[2] == "late"


@pytest.mark.parametrize("rank", [0, 2])
def test_a_lack_of_files_on_either_side_fails_the_job(rank):
    def work(peers):
        if peers.rank == rank:
            dialer = peers.mailbox._outboxes[FOREGROUND]._dialer
            dialer.dial_data = Mock(side_effect=zmq.ZMQError(errno.EMFILE))
        peers.session.barrier()
        if peers.rank == 0:
            peers.send(2, "x", None)
        until(lambda: peers.failure, LIMIT)

    with pytest.raises(ConfigError, match=f"(?s)rank {2 - rank}: Too many open files.*ulimit"):
        run(work)


def test_a_first_message_outlasts_a_pause_of_its_receiver_after_the_ticket():
    got, settings = [], Settings(collectives="all")
    boxes = (Mailbox("127.0.0.1", settings, lambda *message: got.append(message)) for _ in "ab")
    with closing(next(boxes)) as sender, closing(next(boxes)) as receiver:
        for box, rank, peer in (sender, 1, receiver), (receiver, 0, sender):
            box.admit({rank: peer.identity}, 0)
            box.connect({rank: peer.address}, ())
        redeem = receiver.port._redeem_ticket = Mock(wraps=receiver.port._redeem_ticket)
        sender.send(1, "first")
        until(lambda: receiver.port.guard(0.05) or redeem.called, LIMIT, "the ticket arrives")
        receiver.port.listeners.serve((), redeem, time.monotonic() + 3600)

        def has_arrived():
            for box in receiver, sender:
                box.port.guard(0.01)
                box.read(bool, 0)
                box.check_connections()
            return got

        until(has_arrived, LIMIT, "the message arrives")
        assert [message[:2] for message in got] == [(0, "first")]
