"""Tickets and proofs count once, for one link and attempt, and each lane has its own key."""

import itertools

import pytest

from gradsum.proto.ciphers import AES_GCM, create_sealer
from gradsum.proto.handshake import Terms
from gradsum.worker.exchange.credentials import Credentials, Kind, Link

TO_1, FROM_0 = Link(1, 5, False), Link(0, 5, False)


@pytest.fixture
def ranks():
    ranks = [Credentials(Terms(encrypt=True, ciphers=(AES_GCM,))) for _ in range(3)]
    for own in ranks:
        own.admit({rank: each.identity for rank, each in enumerate(ranks) if each is not own})
    return ranks


def test_a_note_is_valid_only_unchanged_and_for_its_addressee(ranks):
    note = ranks[0].sign(Kind.RECEIPT, TO_1, 3, 77)
    assert ranks[1].verify(note) == (Kind.RECEIPT, FROM_0, 3, 77)
    assert ranks[0].verify(note) is None and ranks[2].verify(note) is None
    for at in range(len(note)):
        assert ranks[1].verify(note[:at] + bytes([note[at] ^ 1]) + note[at + 1 :]) is None
        assert ranks[1].verify(note[:at]) is None


def test_a_ticket_counts_once_and_ends_the_earlier_ones(ranks):
    tickets = [ranks[0].sign(Kind.TICKET, TO_1, attempt) for attempt in (1, 1, 3, 2, 3, 4)]
    assert list(map(ranks[1].redeem_ticket, tickets)) == [True, False, True, False, False, True]
    assert not ranks[1].redeem_ticket(ranks[0].sign(Kind.PROOF, TO_1, 5))
    assert ranks[1].redeem_ticket(ranks[0].sign(Kind.TICKET, TO_1._replace(lane=6), 1))


def test_a_proof_counts_once_and_only_for_the_latest_ticket(ranks):
    dialer, acceptor, _ = ranks
    old, new = (dialer.sign(Kind.PROOF, TO_1, attempt) for attempt in (1, 2))
    assert acceptor.accept_proof(old) is None
    for attempt in 1, 2:
        assert acceptor.redeem_ticket(ticket := dialer.sign(Kind.TICKET, TO_1, attempt))
    assert acceptor.accept_proof(old) is None and acceptor.accept_proof(ticket) is None
    assert acceptor.accept_proof(new).link == FROM_0
    assert acceptor.accept_proof(new) is None


def test_no_two_lanes_share_a_key(ranks):
    keys = []
    for (sender, receiver), lane, is_callback in itertools.product(
        itertools.permutations(range(3), 2), range(18), (False, True)
    ):
        out, back = Link(receiver, lane, is_callback), Link(sender, lane, is_callback)
        sending = ranks[sender].create_parcels(out, create_sealer, sends=True)
        receiving = ranks[receiver].create_parcels(back, create_sealer, sends=False)
        assert receiving.decode(*next(sending.encode("header"))) == ("header", [])
        keys.append(receiving.key_state[1])
    assert len(set(keys)) == len(keys)
