"""Sealing: the key schedule, and the messages that must fail authentication."""

import hmac

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gradsum.proto import data, sealing
from gradsum.proto.ciphers import AEGIS, AES_GCM, load_aegis
from gradsum.proto.sealing import Checksum, Cipher, CorruptFrame
from tests.proto.channels import CIPHERS, damage, make_channels

SECRET = bytes(range(32))
BODY = memoryview(b"sixteen bytes...")
FRAME = data.Frame(0, data.Header(data.PUSH, 1, 0, 0, 1, 0, 0, 0, 16, 0, 1, b""), BODY)


@pytest.mark.parametrize("body", [BODY, None], ids=["payload", "empty"])
@pytest.mark.parametrize("kind", [*CIPHERS, "checksum"])
def test_every_change_of_a_message_is_detected(kind, body):
    def make():
        return Checksum() if kind == "checksum" else Cipher(SECRET, kind)

    head, sealed = make().seal(b"head", body)
    assert make().unseal(head, sealed and sealed.toreadonly()) == (b"head", body)
    changed = [(each, sealed) for each in damage(head)]
    changed += [(head, memoryview(each) or None) for each in damage(bytes(sealed or b""))]
    for message in changed:
        with pytest.raises(CorruptFrame):
            make().unseal(*message)


@pytest.mark.parametrize(("size", "per_key"), [(0, 4), (4096, 2), (1 << 18, 1)])
@pytest.mark.parametrize("cipher", CIPHERS)
def test_keys_are_renewed_and_nonces_keep_counting(monkeypatch, cipher, size, per_key):
    monkeypatch.setattr(sealing, "REKEY_MESSAGES", per_key)
    sender, receiver = Cipher(SECRET, cipher), Cipher(SECRET, cipher)
    bodies = [bytes([number]) * size for number in range(9)]
    sealed = [sender.seal(b"head", memoryview(body) or None) for body in bodies]
    opened = [receiver.unseal(head, body.toreadonly())[1] for head, body in sealed]
    assert [bytes(body or b"") for body in opened] == bodies
    for number, body in enumerate(bodies):
        label = b"gradsum 2 key" + (number - number % per_key).to_bytes(8, "little")
        key, nonce = hmac.digest(SECRET, label, "sha256")[:16], (number + 1).to_bytes(12, "little")
        if cipher == AES_GCM:
            expected = AESGCM(key).encrypt(nonce, body, b"head")
        else:
            expected = load_aegis().encrypt(key, nonce + bytes(4), body, b"head")
        assert bytes(sealed[number][1]) == expected


@pytest.mark.parametrize("fault", ["replayed", "reordered", "reflected", "moved"])
@pytest.mark.parametrize("cipher", CIPHERS)
def test_a_frame_is_valid_in_one_place_only(fault, cipher):
    worker, server = make_channels(2, encrypt=True, aegis=cipher == AEGIS)
    first, _, third = (worker.encode(FRAME) for _ in range(3))
    assert first[0] == third[0] == 0
    if fault == "replayed":
        assert server.decode(*first[:2], first[2].toreadonly())[0].payload == BODY
    receiver = worker if fault == "reflected" else server
    message = {"reordered": third, "moved": (1, *first[1:])}.get(fault, first)
    with pytest.raises(CorruptFrame):
        receiver.decode(*message)
