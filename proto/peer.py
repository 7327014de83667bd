"""Records on the control connections between workers and servers (F4).

A control message is an envelope with many records. "Up" is towards the server, "down" towards the
worker. A slice is named (key, slice, version), with the key of its unit.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from gradsum.errors import ProtocolError
from gradsum.proto.codec import Codec, other_protocol, pack, unpack
from gradsum.proto.data import RELEASE
from gradsum.proto.limits import MAX_CONTROL, PROTOCOL


class Attach(NamedTuple):
    """Up, first: binds this connection to a member of the plan (I2).

    connections: number of data connections. home: identifies the processes that it can share memory
    with, "" for none; probe: a Place in its own memory, to test that.
    """

    job: str
    rank: int
    incarnation: int
    token: bytes
    server_incarnation: int
    generation: int
    connections: int
    encrypt: bool
    checksum: bool
    home: str
    probe: bytes


class Ticket(NamedTuple):
    """Part of Accept: admits one data connection, and holds the secrets of its two directions."""

    ticket: bytes
    up: bytes
    down: bytes

    def __repr__(self) -> str:
        return "Ticket(...)"  # keeps the secrets out of tracebacks that show local variables


class Accept(NamedTuple):
    """Down: the answer to Attach. local: payloads may stay in shared memory."""

    tickets: tuple[Ticket, ...]
    encrypt: bool
    checksum: bool
    local: bool


class Reset(NamedTuple):
    """Down: this generation has ended (F6). unmapped: reconnect without shared memory."""

    reason: str
    unmapped: bool


class Ping(NamedTuple):
    """Up, once per heartbeat interval; down, the answer."""


class Credit(NamedTuple):
    """Both ways: a grant that no data frame has carried (F1, F2)."""

    seen: int
    hold: int
    limit: int


class Release(NamedTuple):
    """Both ways: RELEASE entries that no data frame has carried. Up: these sums have been used.
    Down: they are stable (S4)."""

    entries: bytes


class Pull(NamedTuple):
    """Up: asks which ranks a round is waiting for (S5)."""

    key: int
    slice: int
    version: int


class Open(NamedTuple):
    """Down: the answer to Pull while the round is incomplete."""

    key: int
    slice: int
    version: int
    missing: tuple[int, ...]


class Spare(NamedTuple):
    """Up: requests a running value to keep for others, if it has more than ``known`` pushes
    (R3)."""

    key: int
    slice: int
    known: int


class Standing(NamedTuple):
    """Up: these ranks are ABSENT for all tensors from now on (E7). Down: the confirmation."""

    ranks: tuple[int, ...]


class Stored(NamedTuple):
    """Down, to the root of a broadcast, which receives no sum: its push has been counted."""

    key: int
    slice: int
    version: int


class Nack(NamedTuple):
    """Down: a round has failed. Reasons: "gap": a version was skipped; "gone": the only rank that
    could push it has left; otherwise what is wrong with the frame."""

    key: int
    slice: int
    version: int
    reason: str


class Resend(NamedTuple):
    """Down: a push could not be taken when it arrived, and can be now (C4)."""

    key: int
    slice: int
    version: int


class Report(NamedTuple):
    """Up, to the new owner of a slice (E4). version: the last one that any rank of this peer may
    have used; used: the last one that all of them have (L2). Of a running value, both are the
    number of pushes in the newest answer."""

    key: int
    slice: int
    version: int
    used: int


class Reported(NamedTuple):
    """Down: the answer to Report."""

    key: int
    slice: int


class Fetch(NamedTuple):
    """Down: requests a sum that other ranks lack (E4). Answered by a GIVEN frame, or by Dropped."""

    key: int
    slice: int
    version: int


class Dropped(NamedTuple):
    """Up: the answer to Fetch if the sum is stable, and therefore not kept."""

    key: int
    slice: int
    version: int


PEER = Codec(
    (
        Attach,
        Accept,
        Reset,
        Ping,
        Credit,
        Release,
        Pull,
        Open,
        Spare,
        Standing,
        Stored,
        Nack,
        Resend,
        Report,
        Reported,
        Fetch,
        Dropped,
    )
)


class Envelope(NamedTuple):
    """A control message. seq counts those of a generation from 1; Attach, Accept and Reset are sent
    alone, with seq 0. epoch: of the sender's plan."""

    protocol: int
    seq: int
    epoch: int
    records: tuple[Any, ...]


def encode_envelope(envelope: Envelope) -> bytes:
    """Return the bytes of an envelope with its records."""
    return pack((*envelope[:3], [(type(each).__name__, *each) for each in envelope.records]))


def encode_handshake(record: Attach | Accept | Reset) -> bytes:
    """Return the bytes of a message that begins or ends a generation."""
    return encode_envelope(Envelope(PROTOCOL, 0, 0, (record,)))


def decode_envelope(data: bytes | memoryview) -> Envelope:
    """Return a validated envelope, or raise ProtocolError."""
    raw = unpack(data, MAX_CONTROL)
    if isinstance(raw, tuple) and raw and raw[0] != PROTOCOL:
        raise other_protocol("control message", raw[0])
    if not isinstance(raw, tuple) or tuple(map(type, raw)) != (int, int, int, tuple) or not raw[3]:
        raise ProtocolError("not a control message")
    records = tuple(map(PEER.build, raw[3]))
    for record in records:
        if type(record) is Release and len(record.entries) % RELEASE.size:
            raise ProtocolError(f"Release.entries: {len(record.entries)} bytes")
    return Envelope(PROTOCOL, raw[1], raw[2], records)
