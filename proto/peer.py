"""Records on the control connections between workers and servers (F4).

A control message is an envelope with many records. A slice is identified by (key, slice, version),
where the key is that of its tensor or packed buffer.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from gradsum.errors import ProtocolError
from gradsum.proto.codec import Codec, other_protocol, pack, unpack
from gradsum.proto.data import RELEASE
from gradsum.proto.handshake import Permit, Terms
from gradsum.proto.limits import MAX_CONTROL, PROTOCOL

PROBER: Final = -1
"""The rank in the Attach of a probe (F8), whose token is that of the coordinator's Probe."""


class Attach(NamedTuple):
    """A worker's first message to a server, which identifies it as a member of the plan (I2).

    ``connections`` is the number of data connections. Processes with the same non-empty ``home``
    may be able to share memory; ``probe`` is a reference into the worker's memory to test that.
    """

    job: str
    rank: int
    incarnation: int
    token: bytes
    server_incarnation: int
    generation: int
    connections: int
    terms: Terms
    home: str
    probe: bytes


class Accept(NamedTuple):
    """The server's reply to Attach. If ``local``, payloads may be passed through shared memory."""

    permit: Permit
    local: bool


class Reset(NamedTuple):
    """Tells a worker to reconnect to the server (F6); if ``unmapped``, without shared memory."""

    reason: str
    unmapped: bool


class Ping(NamedTuple):
    """A keepalive that a worker sends once per heartbeat interval and the server echoes."""

    onward: float = 0.0  # in a relay's echo, the round trip to its farthest server in seconds


class Credit(NamedTuple):
    """Flow-control credit, sent in either direction when no data frame can carry it (F1, F2)."""

    seen: int
    hold: int
    limit: int


class Release(NamedTuple):
    """Acknowledgments of sums, sent when no data frame can carry them.

    A worker lists the sums that it has used; a server lists those that all ranks have used (S4).
    """

    entries: bytes


class Pull(NamedTuple):
    """Asks a server which ranks have not contributed to a pending sum yet (S5)."""

    key: int
    slice: int
    version: int


class Open(NamedTuple):
    """The server's reply to Pull, listing the ranks that have not pushed the slice yet.

    It is also sent without a request, to remind a rank of a slice (F3).
    """

    key: int
    slice: int
    version: int
    missing: tuple[int, ...]


class Spare(NamedTuple):
    """Asks a server for a backup of a running value, a total that it keeps across steps.

    The backup is wanted only if it includes more than ``known`` pushes (R3).
    The name is part of the wire format, and has nothing to do with spare machines.
    """

    key: int
    slice: int
    known: int


class Standing(NamedTuple):
    """Tells a server that these ranks no longer contribute to any sum (E7).

    The server echoes it.
    """

    ranks: tuple[int, ...]


class Stored(NamedTuple):
    """Tells the root of a broadcast, which receives no sum, that the server has stored its push."""

    key: int
    slice: int
    version: int


class Nack(NamedTuple):
    """Tells a worker that a round has failed.

    ``reason`` is "gap" if a version was skipped, "gone" if the only rank that could push has left,
    or else describes the invalid frame.
    """

    key: int
    slice: int
    version: int
    reason: str


class Resend(NamedTuple):
    """Asks a worker to retransmit a push that the server could not accept earlier (C4)."""

    key: int
    slice: int
    version: int


class Report(NamedTuple):
    """Tells the replacement of a lost server which sums of a tensor slice this peer has (E4).

    ``version`` is the latest that any of the peer's ranks may have used, and ``used`` the latest
    that all of them have (L2). For a running value, both count the pushes in the
    newest copy.
    """

    key: int
    slice: int
    version: int
    used: int


class Reported(NamedTuple):
    """The server's acknowledgment of a failover Report."""

    key: int
    slice: int


class Fetch(NamedTuple):
    """Asks a worker for a sum that other ranks are missing after a server was lost (E4).

    The reply is a GIVEN frame or Dropped.
    """

    key: int
    slice: int
    version: int


class Dropped(NamedTuple):
    """A worker's reply to Fetch if it has freed the sum because all ranks had received it."""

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
    """A batch of control records, with the sender's plan version in ``epoch``.

    ``seq`` counts from 1 on each connection; Attach, Accept and Reset are sent alone, with ``seq``
    0.
    """

    protocol: int
    seq: int
    epoch: int
    records: tuple[Any, ...]


def encode_envelope(envelope: Envelope) -> bytes:
    """Serialize a batch of control records."""
    records = [(type(each).__name__, *each) for each in envelope.records]
    return pack((envelope.protocol, envelope.seq, envelope.epoch, records))


def encode_handshake(record: Attach | Accept | Reset) -> bytes:
    """Serialize a message that opens or resets a worker-server connection."""
    return encode_envelope(Envelope(PROTOCOL, 0, 0, (record,)))


def decode_envelope(data: bytes | memoryview) -> Envelope:
    """Deserialize a batch of control records. Raise ProtocolError if it is invalid."""
    raw = unpack(data, MAX_CONTROL)
    if isinstance(raw, tuple) and raw and raw[0] != PROTOCOL:
        raise other_protocol("control message", raw[0])
    if not isinstance(raw, tuple) or tuple(map(type, raw)) != (int, int, int, tuple) or not raw[3]:
        raise ProtocolError(
            "the received data is not a control message: expected a protocol version, a sequence "
            "number, a plan version and at least one record"
        )
    _, seq, epoch, encoded = raw
    records = tuple(map(PEER.build, encoded))
    for record in records:
        if type(record) is Release and len(record.entries) % RELEASE.size:
            raise ProtocolError(
                f"the peer sent {len(record.entries)} bytes in Release.entries, expected a "
                f"multiple of {RELEASE.size}"
            )
    return Envelope(PROTOCOL, seq, epoch, records)
