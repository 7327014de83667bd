"""A connection that is reset is opened again, and each message arrives once and in order."""

import itertools
import math
import random
import threading
import time
from contextlib import closing
from unittest.mock import Mock

import numpy as np
import pytest

from gradsum.proto import condensing, kernels, sealing
from gradsum.proto.transport.pipes import Pipe
from gradsum.settings.table import Settings
from gradsum.worker.exchange import mailbox
from gradsum.worker.exchange.credentials import Link
from gradsum.worker.exchange.mailbox import BACKGROUND, FOREGROUND, SUM_LANES, Mailbox
from gradsum.worker.exchange.pieces import Format, condense_piece, open_piece
from tests.support.polling import until
from tests.worker.exchange.faults import (
    HASTY,
    HOST,
    damage_bodies,
    deafen_dialers,
    receive,
    refuse_tickets,
    reset_accepted,
)
from tests.worker.naive import LIMIT

LANES = FOREGROUND, BACKGROUND, SUM_LANES[0], SUM_LANES[-1]
FORMAT = Format("float32", 4, condensing.EVERYTHING)
DIRECTIONS = pytest.mark.parametrize("closed", [(), (2,)], ids=["open", "closed"])


def draw(sender, lane, number):
    """Return the bytes of floats that shrink when they are condensed."""
    rng = np.random.default_rng([sender, lane, number])
    count = (2, 0, 3000, 20_000, 300_000)[number % 5]
    values = rng.integers(1, 100, count).astype(np.float32)
    values[: count // 2] = 0
    return values.view(np.uint8)


def send_numbered(peers, rank, lane, number):
    body = scratch = draw(peers.rank, lane, number)
    if number % 3:
        body = condense_piece(scratch.data, FORMAT, is_shared=number % 3 == 1)
    peers.send(rank, str(lane), number, [body], lane)
    scratch[:] = 255


def check_numbered(message, rank, lane, number):
    expected = draw(rank, lane, number).tobytes()
    assert message.value == number
    assert bytes(open_piece(*message.frames, len(expected))) == expected


def await_receipts(peers):
    until(lambda: not any(map(peers.mailbox.is_sending, peers.others)), LIMIT, "all is freed")


@DIRECTIONS
@pytest.mark.parametrize(
    ("settings", "is_native"),
    [
        ({"payload_threads": 2}, True),
        ({"cipher": "aes-gcm"}, True),
        ({"keys": None, "collectives": "allreduce"}, True),
        ({"keys": None, "checksum": True}, True),
        ({}, False),
    ],
)
def test_streams_outlast_repeated_resets(run, monkeypatch, settings, is_native, closed):
    monkeypatch.setattr(sealing, "REKEY_MESSAGES", 7)
    if not is_native:
        monkeypatch.setattr(kernels, "native", None)

    def work(peers):
        if peers.rank == 0:
            return peers.session.barrier()
        other, resets, rng = 3 - peers.rank, 0, random.Random(peers.rank)
        for start in range(0, 60, 10):
            numbered = list(itertools.product(range(start, start + 10), LANES))
            for number, lane in numbered:
                send_numbered(peers, other, lane, number)
                if rng.random() < 0.05:
                    resets += reset_accepted(peers.mailbox, other)
            for number, lane in numbered:
                check_numbered(receive(peers, other, str(lane)), other, lane, number)
                if rng.random() < 0.05:
                    resets += reset_accepted(peers.mailbox, other)
        await_receipts(peers)
        peers.session.barrier()
        assert not any(peers.has_arrived(other, str(lane)) for lane in LANES)
        return resets

    assert run(work, closed, stall_timeout=LIMIT / 2, **settings)[1] >= 5


def test_a_callback_is_replaced_although_only_its_sender_has_seen_the_reset(run):
    def work(peers):
        peers.session.barrier()
        if peers.rank == 1:
            with deafen_dialers(peers.mailbox):
                assert reset_accepted(peers.mailbox, 2) == 2
            peers.send(2, "x", "late")
        value = peers.rank == 2 and receive(peers, 1).value
        peers.session.barrier()
        return value

    assert run(work, closed=[2], lease=LIMIT, stall_timeout=60.0)[2] == "late"


def test_a_repeated_message_has_the_same_sealed_bytes(run, monkeypatch):
    send, bodies, marked = Pipe.send, [], []

    def record(pipe, head, body=None, route=b""):
        if body is not None and pipe._poller in marked:
            bodies.append(body)
        return send(pipe, head, body, route)

    monkeypatch.setattr(Pipe, "send", record)

    def work(peers):
        box = peers.mailbox
        peers.session.barrier()
        with box._displace_reader():  # so that rank 2 reads nothing before the reset
            peers.session.barrier()  # rank 2's reader could otherwise still take the first copy
            if peers.rank == 1:
                marked.append(box._outboxes[FOREGROUND]._dialer.poller)
                peers.send(2, "x", None, [bytes(100_000)])
            peers.session.barrier()
            if peers.rank == 2:
                assert reset_accepted(box, 1) == 1
                box._unbind(Link(1, FOREGROUND, False))
        if peers.rank == 2:
            assert bytes(*receive(peers, 1).frames) == bytes(100_000)
            marked.clear()
        peers.session.barrier()

    run(work)
    assert len(bodies) == 4 and all(bodies[n].obj is bodies[n + 2].obj for n in (0, 1))


@DIRECTIONS
def test_the_unread_messages_of_a_replaced_connection_are_ignored(run, closed):
    def work(peers):
        box, held = peers.mailbox, []
        name = "_read_callback" if closed else "_read_message"
        read = getattr(box, name)

        def hold_data(*message):
            return read(*message) if message[-1] is None else held.append(message)

        if peers.rank == 2:
            setattr(box, name, hold_data)
        peers.session.barrier()
        if peers.rank == 1:
            peers.send(2, "x", "once")
        if peers.rank == 2:
            until(lambda: held, LIMIT)
        peers.session.barrier()
        if peers.rank == (1 if closed else 2):
            assert reset_accepted(box, 3 - peers.rank)
        if peers.rank == 2:
            until(lambda: len(held) == 2, LIMIT, "the message is repeated")
            with box._displace_reader():
                delattr(box, name)
                for message in held:
                    read(*message)
            assert [each.value for each in peers.take_arrived(1, "x")] == ["once"]
        peers.session.barrier()

    run(work, closed, keys=None)  # no cipher would detect the second copy


@DIRECTIONS
def test_a_stream_continues_after_connections_were_refused_for_a_while(run, closed):
    def work(peers):
        box = peers.mailbox
        peers.session.barrier()
        if peers.rank == 1:
            admit_again = refuse_tickets(box)
            assert reset_accepted(box, 2)
        if peers.rank == 2:
            until(lambda: box.contacts.disconnected, LIMIT)
        peers.session.barrier()
        for number in range(10 if peers.rank else 0):
            send_numbered(peers, 3 - peers.rank, FOREGROUND, number)
        peers.session.barrier()
        if peers.rank == 1:
            admit_again()
        for number in range(10 if peers.rank else 0):
            message = receive(peers, 3 - peers.rank, str(FOREGROUND))
            check_numbered(message, 3 - peers.rank, FOREGROUND, number)
        until(lambda: not box.contacts.disconnected, LIMIT)
        peers.session.barrier()

    run(work, closed, lease=LIMIT)


def test_a_job_that_waits_for_silent_machines_outlasts_a_reset_and_an_outage(run):
    def is_past_lease(peers):
        since = peers.mailbox.contacts.disconnected.get(1, math.inf)
        is_past = time.monotonic() > since + 2 * peers.session.settings.lease
        peers.poll()  # raises if the connection counts as lost
        return is_past

    def work(peers):
        peers.session.barrier()
        if peers.rank == 1:
            admit_again = refuse_tickets(peers.mailbox)
            assert reset_accepted(peers.mailbox, 0)
        peers.session.barrier()
        if peers.rank == 0:
            send_numbered(peers, 1, FOREGROUND, 3)
            until(lambda: is_past_lease(peers), LIMIT)
        peers.session.barrier()
        if peers.rank == 1:
            admit_again()
            check_numbered(receive(peers, 0, str(FOREGROUND)), 0, FOREGROUND, 3)
        peers.session.barrier()

    run(work, extend_lease=True, **HASTY)


@DIRECTIONS
def test_a_rank_that_exits_during_an_outage_delivers_its_last_messages(run, closed):
    has_told, undo = threading.Event(), []
    acceptor = 1 if closed else 2

    def work(peers):
        box = peers.mailbox
        peers.session.barrier()
        if peers.rank == acceptor:
            undo.append(refuse_tickets(box))
            assert reset_accepted(box, 3 - acceptor)
        if peers.rank == 3 - acceptor:
            until(lambda: box.contacts.disconnected, LIMIT)
        peers.session.barrier()
        if peers.rank == 1:
            for number, lane in itertools.product(range(5), LANES):
                send_numbered(peers, 2, lane, number)
            check, thread = peers.check, threading.current_thread()

            def note_wait(*args):
                if threading.current_thread() is thread:
                    has_told.set()
                check(*args)

            peers.check = note_wait
            peers.flush()
            assert 2 in peers._flushed
        if peers.rank == 2:
            assert has_told.wait(LIMIT)
            undo.pop()()
            until(lambda: peers.has_exited(1), LIMIT / 2)
            for lane in LANES:
                messages = peers.take_arrived(1, str(lane))
                assert len(messages) == 5
                for number, message in enumerate(messages):
                    check_numbered(message, 1, lane, number)
        peers.session.barrier()

    run(work, closed, lease=LIMIT)


def test_an_exit_ends_although_the_answer_has_no_connection(run):
    def work(peers):
        peers.session.barrier()
        if peers.rank == 0:
            refuse_tickets(peers.mailbox)
            assert reset_accepted(peers.mailbox, 1)
            peers.flush()
            assert 1 in peers._flushed
        peers.session.barrier()

    run(work, lease=2 * LIMIT, shutdown_timeout=2 * LIMIT)


def test_an_exit_gives_up_a_lease_after_the_loss_of_a_connection(run):
    def work(peers):
        peers.session.barrier()
        if peers.rank == 1:
            refuse_tickets(peers.mailbox)
            assert reset_accepted(peers.mailbox, 0)
        peers.session.barrier()
        if peers.rank == 0:
            peers.flush()
            assert 1 not in peers._flushed
        peers.session.barrier()

    run(work, shutdown_timeout=2 * LIMIT, **HASTY)


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_mailbox_that_closes_says_so_and_is_not_dialed_again(is_closed):
    settings = Settings(collectives="all")
    sender, receiver = (Mailbox(HOST, settings, Mock()) for _ in "ab")

    def serve(*boxes):
        for box in boxes:
            box.port.guard(0.001)
            box.read(bool, 0)
            box.check_connections()

    with closing(sender):
        with closing(receiver):
            sender.admit({1: receiver.identity}, 1)
            receiver.admit({0: sender.identity}, 1)
            sender.connect({1: receiver.address}, [1], closed=[1] * is_closed)
            receiver.connect({0: sender.address}, [0], called_back=[0] * is_closed)
            sender.send(1, "last")
            until(lambda: serve(sender, receiver) or receiver._deliver.called, LIMIT)
        until(lambda: serve(sender) or sender.contacts.closed, LIMIT)
        assert 1 in sender.contacts.disconnected and not sender.is_sending(1)
        for outbox in sender._outboxes.values():
            (dial,) = outbox.dials.values()
            until(lambda dial=dial: serve(sender) or dial.pipe is None, LIMIT)
            assert dial.attempt == 1


@DIRECTIONS
@pytest.mark.parametrize("settings", [{}, {"keys": None, "checksum": True}])
def test_a_damaged_message_is_sent_again(run, monkeypatch, settings, closed):
    monkeypatch.setattr(sealing, "REKEY_MESSAGES", 3)
    monkeypatch.setattr(mailbox, "log", log := Mock())
    counter = itertools.count()

    def work(peers):
        box = peers.mailbox
        peers.session.barrier()
        if peers.rank == 1:
            poller = box._reading if closed else box._outboxes[FOREGROUND]._dialer.poller
            hits = 0, 7, 30, 61
            damage_bodies(monkeypatch, lambda it: it._poller is poller and next(counter) in hits)
            for number in range(30):
                send_numbered(peers, 2, FOREGROUND, number)
        for number in range(30 if peers.rank == 2 else 0):
            check_numbered(receive(peers, 1, str(FOREGROUND)), 1, FOREGROUND, number)
        peers.session.barrier()

    run(work, closed, **settings)
    assert log.log.called
