"""Sealing: the key schedule, and the messages that must fail authentication."""

import hmac

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer, sealing
from gradsum.proto.channel import Channel
from gradsum.proto.sealing import Checksum, Cipher, CorruptFrame

SECRET = bytes(range(32))
BODY = memoryview(b"sixteen bytes...")
FRAME = data.Frame(0, data.Header(data.PUSH, 1, 0, 0, 1, 0, 0, 0, 16, 0, 1, b""), BODY)
TICKETS = (peer.Ticket(b"a" * 16, b"b" * 32, b"c" * 32), peer.Ticket(b"d" * 16, b"e" * 32, SECRET))
ACCEPT = peer.Accept(TICKETS, encrypt=True, checksum=False, local=False)


def make_ends():
    return [Channel(0, ACCEPT, None, server=server) for server in (False, True)]


def damage(raw):
    """Yield every truncation, every change of one bit, and an extension."""
    yield from (raw[:length] for length in range(len(raw)))
    for bit in range(8 * len(raw)):
        yield (int.from_bytes(raw, "big") ^ 1 << bit).to_bytes(len(raw), "big")
    yield raw + b"\0"


@pytest.mark.parametrize("body", [BODY, None], ids=["payload", "empty"])
@pytest.mark.parametrize("make", [lambda: Cipher(SECRET), Checksum], ids=["cipher", "checksum"])
def test_every_change_of_a_message_is_detected(make, body):
    head, sealed = make().seal(b"head", body)
    assert make().unseal(head, sealed) == (b"head", body)
    changed = [(each, sealed) for each in damage(head)]
    changed += [(head, memoryview(each) or None) for each in damage(bytes(sealed or b""))]
    for message in changed:
        with pytest.raises(CorruptFrame):
            make().unseal(*message)


@pytest.mark.parametrize(("size", "per_key"), [(0, 4), (sealing.MESSAGE_COST, 2), (1 << 18, 1)])
def test_keys_are_renewed_and_nonces_keep_counting(monkeypatch, size, per_key):
    monkeypatch.setattr(sealing, "REKEY_BYTES", 4 * sealing.MESSAGE_COST)
    sender, receiver = Cipher(SECRET), Cipher(SECRET)
    bodies = [bytes([number]) * size for number in range(9)]
    sealed = [sender.seal(b"head", memoryview(body) or None) for body in bodies]
    opened = [receiver.unseal(*message)[1] for message in sealed]
    assert [bytes(body or b"") for body in opened] == bodies
    for number, body in enumerate(bodies):
        label = b"gradsum 2 key" + (number - number % per_key).to_bytes(8, "little")
        key, nonce = hmac.digest(SECRET, label, "sha256")[:16], (number + 1).to_bytes(12, "little")
        assert bytes(sealed[number][1]) == AESGCM(key).encrypt(nonce, body, b"head")


@pytest.mark.parametrize("fault", ["replayed", "reordered", "reflected", "moved"])
def test_a_frame_is_valid_in_one_place_only(fault):
    worker, server = make_ends()
    first, _, third = (worker.encode(FRAME) for _ in range(3))
    assert first[0] == third[0] == 0
    if fault == "replayed":
        assert server.decode(*first)[0].payload == BODY
    receiver = worker if fault == "reflected" else server
    message = {"reordered": third, "moved": (1, *first[1:])}.get(fault, first)
    with pytest.raises(CorruptFrame):
        receiver.decode(*message)


def test_a_proof_is_valid_once_for_one_connection_and_direction():
    worker, server = make_ends()
    for wrong in (server.proofs[0], worker.proofs[1], *damage(worker.proofs[0])):
        with pytest.raises(ProtocolError, match="connection has failed authentication"):
            server.verify_proof(0, wrong)
    server.verify_proof(0, worker.proofs[0])
    with pytest.raises(ProtocolError, match="connection has failed authentication"):
        server.verify_proof(0, worker.proofs[0])


def test_secrets_are_not_printed():
    assert not any(repr(secret) in repr(ACCEPT) for ticket in TICKETS for secret in ticket)
