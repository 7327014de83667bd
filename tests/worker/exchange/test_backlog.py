"""The numbering of a lane, over simulated connections that lose and damage what is in flight."""

import random
from collections import deque

import pytest

from gradsum.errors import ProtocolError
from gradsum.worker.exchange.backlog import MAX_REJECTIONS, OVERHEAD, RECEIPT_BYTES, Backlog, Tally

SIZES = (0, 8, 5000, RECEIPT_BYTES // 3, 2 * RECEIPT_BYTES)


@pytest.mark.parametrize("seed", range(100))
def test_each_message_arrives_once_and_in_order(seed):
    rng, backlog, tally = random.Random(seed), Backlog(), Tally()
    sent, delivered, receipts = [], [], []
    wire = deque()  # None while the receiver has no connection
    answer = None  # the count of a handshake that the sender has yet to read

    def arrive():
        delivered.append(message := wire.popleft())
        if tally.accept(message[1]):
            receipts.append(tally.report())

    for _ in range(1000):
        match rng.choice(["send"] * 4 + ["arrive"] * 5 + ["receipt", "tick", "reset", "handshake"]):
            case "send":
                sent.append(message := (len(sent), rng.choice(SIZES)))
                backlog.messages.append(message)
                if wire is not None and answer is None:
                    wire.append(message)
            case "arrive" if wire:
                arrive()
            case "receipt" if receipts:  # they may be lost, late or repeated
                backlog.acknowledge(rng.choice(receipts[-5:]))
            case "tick":
                receipts.append(tally.report())
            case "reset":
                wire = answer = None
            case "handshake" if wire is None:
                wire, answer = deque(), tally.report()
            case "handshake" if answer is not None:
                backlog.acknowledge(answer)
                wire.extend(backlog.messages)
                answer = None
        assert delivered == sent[: len(delivered)]
        assert len(backlog.messages) >= len(sent) - len(delivered)
    backlog.acknowledge(tally.report())
    wire = deque(backlog.messages)
    while wire:
        arrive()
    backlog.acknowledge(tally.report())
    assert delivered == sent and not backlog.messages


@pytest.mark.parametrize("size", SIZES)
def test_receipts_are_rare_and_bound_what_is_kept(size):
    backlog, tally, receipts = Backlog(), Tally(), 0
    for _ in range(10_000):
        backlog.messages.append(size)
        if tally.accept(size):
            backlog.acknowledge(tally.report())
            receipts += 1
        assert len(backlog.messages) * (size + OVERHEAD) < RECEIPT_BYTES
    assert receipts <= 10_000 * (size + OVERHEAD) / RECEIPT_BYTES


def test_a_receipt_for_a_message_that_was_never_sent_is_an_error():
    backlog = Backlog()
    backlog.messages.append("only")
    with pytest.raises(ProtocolError, match="acknowledged 2 messages, but only 1"):
        backlog.acknowledge(2)


def test_only_damage_in_a_row_is_final():
    tally = Tally()
    for _ in range(3):
        tally.accept(0)
        assert all(tally.reject() for _ in range(MAX_REJECTIONS - 1))
    assert not tally.reject()
