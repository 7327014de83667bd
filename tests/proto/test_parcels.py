"""Parcels arrive whole, hide their header, and reject anything else."""

import random

import numpy as np
import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import parcels
from gradsum.proto.codec import pack
from gradsum.proto.condensing import ZERO_ROWS, condense
from gradsum.proto.handshake import create_endpoints
from gradsum.proto.parcels import Parcels
from tests.proto.channels import CIPHERS, make_permit

SIZES = (0, 1, 63, 64, 65, 127, 128, 129, 300)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(parcels, "INLINE_BYTES", 16)
    monkeypatch.setattr(parcels, "PIECE_BYTES", 64)


def make_ends(cipher="", limit=1000, **options):
    permit = make_permit(**options)._replace(cipher=cipher)
    return [Parcels(create_endpoints(permit, accepts=each)[0], limit) for each in (False, True)]


def carry(messages):
    return [(head, memoryview(bytearray(body))) for head, body in messages]


@pytest.mark.parametrize("cipher", [*CIPHERS, ""])
def test_parcels_of_any_size_arrive_in_order(cipher):
    (sender, receiver), rng = make_ends(cipher, checksum=True), random.Random(0)
    for number in range(200):
        payloads = [rng.randbytes(rng.choice(SIZES)) for _ in range(rng.randrange(4))]
        messages = carry(sender.encode(("patient_ids", number), payloads))
        assert any(b"patient_ids" in head + bytes(body) for head, body in messages) == (not cipher)
        *early, (header, found) = (receiver.decode(*each) for each in messages)
        assert not any(early) and header == ("patient_ids", number) and found == payloads
        assert not any(each.readonly for each in found)


def test_payloads_of_any_shape_are_sent_as_bytes():
    sender, receiver = make_ends()
    arrays = [np.zeros((0, 3), "f4"), np.array(2.0), np.arange(12, dtype="f4").reshape(3, 4)]
    *_, (_, found) = (receiver.decode(*each) for each in carry(sender.encode(0, arrays)))
    assert found == [each.tobytes() for each in arrays]


@pytest.mark.parametrize("cipher", CIPHERS)
def test_a_lost_repeated_or_swapped_message_is_detected(cipher):
    for order in ([1], [0, 0], [0, 2], [0, 1, 1], [0, 1, 3]):
        sender, receiver = make_ends(cipher)
        messages = carry(sender.encode("header", [bytes(128), bytes(64)]))
        with pytest.raises(ProtocolError, match="failed authentication"):
            for index in order:
                assert receiver.decode(*carry([messages[index]])[0]) is None


def test_a_parcel_beyond_the_limit_is_refused_by_its_header():
    sender, receiver = make_ends(limit=100)
    with pytest.raises(ProtocolError, match="announced 101 bytes"):
        receiver.decode(*next(sender.encode("header", [bytes(50), bytes(51)])))


def test_junk_gives_a_protocol_error_or_the_announced_sizes():
    rng, completed = random.Random(1), 0
    parts = (0, 1, 64, 65, -1, 1 << 62, True, 1.0, b"", b"x", "x", None, ())
    for _ in range(3000):
        _, receiver = make_ends()
        sizes = [rng.choice(parts[: rng.choice((4, 13))]) for _ in range(rng.randrange(3))]
        first = rng.choice((pack((0, sizes)), pack((0, sizes)), pack(sizes), rng.randbytes(3)))
        messages = [(b"H", first)]
        messages += [(rng.choice((b"P", b"P", b"H", b"")), bytes(rng.choice((0, 1, 64))))] * 3
        try:
            parcel = next(filter(None, (receiver.decode(*each) for each in carry(messages))), None)
        except ProtocolError:
            continue
        if parcel and first == pack((0, sizes)) and all(type(each) is int for each in sizes):
            assert list(map(len, parcel[1])) == sizes
            completed += bool(sizes)
    assert completed > 50


@pytest.mark.parametrize("cipher", [*CIPHERS, ""])
def test_a_payload_may_shrink_as_it_is_sealed_but_not_grow(cipher, monkeypatch):
    monkeypatch.setattr(parcels, "PIECE_BYTES", 8192)
    sender, receiver = make_ends(cipher, limit=1 << 20)
    bodies = [condense(bytes(size) + b"end", 0, 1, ZERO_ROWS) for size in (4096, 8192)] + [b"x"]
    *_, (_, found) = (receiver.decode(*each) for each in carry(sender.encode(0, bodies)))
    assert found == list(map(bytes, bodies)) and len(found[0]) < 100
    receiver.decode(*carry([next(sender.encode(0, [bytes(20)]))])[0])
    with pytest.raises(ProtocolError, match="21 bytes where 20"):
        receiver.decode(*carry([sender._seal(b"S", memoryview(bytes(21)))])[0])
