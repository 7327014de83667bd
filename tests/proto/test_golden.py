"""Golden frames, which pin the bytes of the protocol.

Each frame in tests/golden/ is two lines, the message as Python shows it and its bytes in hex. These
files change only when PROTOCOL does: a frame that no longer fits them is another protocol.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.codec import pack, unpack
from gradsum.proto.condensing import EVERYTHING, condense
from gradsum.proto.control import CONTROL, Hello, Refusal
from gradsum.proto.handshake import create_endpoints
from gradsum.proto.limits import PROTOCOL, UPGRADE
from gradsum.scheduler.coordinator.members import admission
from gradsum.scheduler.coordinator.members.events import Received, Send
from gradsum.scheduler.coordinator.table_directory import TableDirectory
from gradsum.scheduler.plan.table import parse_spec
from tests.proto.channels import PLACE, make_channels, make_permit

GOLDEN = Path(__file__).parents[1] / "golden"
Decode = Callable[[bytes], Any]
Encode = Callable[[Any], bytes]


def read_spec(frame: bytes) -> Any:
    return parse_spec(unpack(frame))


CODECS: dict[str, tuple[Decode, Encode]] = {
    "control": (CONTROL.decode, CONTROL.encode),
    "peer": (peer.decode_envelope, peer.encode_envelope),
    "specs": (read_spec, pack),
}


def frames(name: str) -> Iterator[tuple[str, bytes]]:
    """(the message as text, its bytes) of one golden file."""
    lines = (GOLDEN / f"{name}.txt").read_text(encoding="utf-8").splitlines()
    for text, digits in zip(lines[::2], lines[1::2], strict=True):
        yield text, bytes.fromhex(digits)


CASES = [(name, text, frame) for name in CODECS for text, frame in frames(name)]


@pytest.mark.parametrize(
    ("name", "text", "frame"), CASES, ids=[f"{c[0]}-{c[1][:30]}" for c in CASES]
)
def test_a_golden_frame_means_what_it_meant_and_is_written_the_same(
    name: str, text: str, frame: bytes
) -> None:
    decode, encode = CODECS[name]
    message = decode(frame)
    assert repr(message) == text
    assert encode(message) == frame


@pytest.mark.parametrize(("text", "frame"), list(frames("older")))
def test_a_frame_from_before_a_field_was_added_has_the_default(text: str, frame: bytes) -> None:
    """Journals hold such frames."""
    assert repr(CONTROL.decode(frame)) == text


def test_the_golden_frames_are_of_this_protocol() -> None:
    assert PROTOCOL == 6, "replace the golden frames, but keep older.txt and protocol*.txt"


def test_a_process_of_protocol_1_gets_a_refusal_that_it_can_read() -> None:
    *hellos, (text, frame) = frames("protocol1")
    assert repr(CONTROL.decode(frame)) == text
    assert CONTROL.encode(CONTROL.decode(frame)) == frame
    for text, frame in hellos:
        hello = CONTROL.decode(frame)
        assert type(hello) is Hello and repr(hello) == text
        refusal = admission.refuse_malformed(hello)
        assert type(refusal) is Refusal
        assert f"version 1, the coordinator {PROTOCOL}" in refusal.message
        ours = CONTROL.encode(hello._replace(protocol=PROTOCOL))
        assert unpack(ours)[:2] == ("Hello", PROTOCOL)  # all that an older coordinator reads


@pytest.mark.parametrize("old", [2, 3, 4, 5])
def test_the_processes_of_older_protocols_are_refused_with_the_upgrade_step(old: int) -> None:
    *hellos, report, attach = (frame for _, frame in frames(f"protocol{old}"))
    refusal = Refusal(
        f"this process speaks protocol version {old}, the coordinator {PROTOCOL}", UPGRADE
    )
    assert [admission.refuse_malformed(admission.decode(each)) for each in hellos] == [refusal] * 2
    actions = TableDirectory(10.0).step(Received(b"peer", admission.decode(report)), 0.0)
    assert actions[-1] == Send(b"peer", refusal)
    with pytest.raises(
        ProtocolError, match=f"protocol {old}, but .* protocol {PROTOCOL}"
    ) as raised:
        peer.decode_envelope(attach)
    assert raised.value.hint == UPGRADE


def describe(frame: data.Frame) -> str:
    payload = bytes(frame.payload or b"").rstrip(b"\0").hex()
    releases = list(data.RELEASE.iter_unpack(frame.releases))
    return f"{frame.header!r} {frame.grant} {releases} [{payload}]"


def test_golden_data_frames_keep_their_meaning_and_their_bytes() -> None:
    """Each is the first of its channel. Its text begins with the channel's option, and its bytes
    are a msgpack array of proof, head and body."""
    kinds = set()
    for text, raw in frames("data"):
        option, (proof, head, body) = text.split()[0], unpack(raw)
        sender, receiver = make_channels(**{} if option == "plain" else {option: True})
        assert create_endpoints(make_permit(), accepts=False)[0].proof == proof
        (frame,) = receiver.decode(0, head, body and memoryview(body))
        assert f"{option} {describe(frame)}" == text
        frame.condensed = condense(frame.payload or b"", frame.header.encoding, 3, EVERYTHING)
        index, again, sent = sender.encode(frame, PLACE if option == "local" else None)
        assert (index, again, sent and bytes(sent)) == (0, head, body)
        kinds.add(frame.header.kind)
    assert kinds == set(data.KINDS)


def test_every_kind_of_message_has_a_golden_frame() -> None:
    seen = {type(CONTROL.decode(frame)).__name__ for _, frame in frames("control")}
    assert seen == set(CONTROL._kinds), "append repr(message) and encode(message).hex() of the new"
    envelopes = [peer.decode_envelope(frame) for _, frame in frames("peer")]
    records = {type(record).__name__ for envelope in envelopes for record in envelope.records}
    assert records == set(peer.PEER._kinds)
