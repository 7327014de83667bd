"""Records on the control connections between workers and servers (F4).

A control message is an envelope with many records, so that a batch of receipts, grants and stable
notes costs one frame. "Up" is towards the server, "down" towards the worker. A slice is named (key,
slice, version), with the key of its unit.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from gradsum.errors import ProtocolError
from gradsum.proto.codec import Codec, other_protocol, pack, reader_of, unpack
from gradsum.proto.limits import MAX_CONTROL, PROTOCOL


class Attach(NamedTuple):
    """Up, first: binds this connection to the envelope's rank. Repeated until Attached.

    home: identifies the processes it can share memory with, "" for none; probe: a Place in its own
    memory, to test that.
    """

    token: bytes
    home: str
    probe: bytes


class Attached(NamedTuple):
    """Down: both connections of ``generation`` are bound; local: placed pushes can be read."""

    generation: int
    local: bool


class Unpacks(NamedTuple):
    """Down, before Attached: pushes may be PACKED_PUSH. Only for workers that read PACKED_SUM."""


class Unmapped(NamedTuple):
    """Down: a placed push could not be read; reconnect without shared memory."""


class Stranger(NamedTuple):
    """Down: this connection is not bound to a rank; attach again with a new generation."""


class Ping(NamedTuple):
    """Both ways, once per heartbeat interval."""


class Credit(NamedTuple):
    """Both ways: a grant for the receiver's connection ``generation`` (F1, F2)."""

    generation: int
    seen: int
    hold: int
    limit: int


class Pull(NamedTuple):
    """Up: a question for a sum that has not arrived (S5). Of a running value, a version that is not
    positive asks for a copy to keep for others, if it has more pushes than ``-version`` (R3)."""

    key: int
    slice: int
    version: int


class Ack(NamedTuple):
    """Up: the sum is consumed (S4). Repeated until Stable."""

    key: int
    slice: int
    version: int


class Standing(NamedTuple):
    """Up: this rank is ABSENT for all tensors from now on (E7). Repeated until StandingSeen."""


class StandingSeen(NamedTuple):
    """Down: the answer to Standing."""


class AbsentFrom(NamedTuple):
    """Up, from a relay: these of its ranks are ABSENT for all tensors from now on (E7). Repeated
    until AbsentFromSeen."""

    ranks: tuple[int, ...]


class AbsentFromSeen(NamedTuple):
    """Down: the answer to AbsentFrom, with its ranks."""

    ranks: tuple[int, ...]


class Receipt(NamedTuple):
    """Down: a push has arrived and counts. It stops the push's timer."""

    key: int
    slice: int
    version: int
    seq: int


class Stable(NamedTuple):
    """Down: all readers have this sum, so it can be dropped (S4). Valid from any server (I5)."""

    key: int
    slice: int
    version: int


class Open(NamedTuple):
    """Down: the sum is not complete. missing: ranks, () if the slot is not open yet (S5)."""

    key: int
    slice: int
    version: int
    missing: tuple[int, ...]


class Nack(NamedTuple):
    """Down: a push is refused. Reasons: "epoch": adopt the plan of ``epoch``; "gap": a version was
    skipped; "gone": the only rank that could push it is no longer a member."""

    key: int
    slice: int
    version: int
    reason: str
    epoch: int


class Queued(NamedTuple):
    """Down: the sum is queued or in flight (S5)."""

    key: int
    slice: int
    version: int


class Later(NamedTuple):
    """Down: no room to keep this push (S6); keep it until Resend or until its timer expires."""

    key: int
    slice: int
    version: int
    seq: int


class Resend(NamedTuple):
    """Down: push this version again: it is its turn (S6), or the slot has a new owner (E4)."""

    key: int
    slice: int
    version: int


class Report(NamedTuple):
    """Up, to the new owner of a slice: the last version that this rank has consumed (E4), or the
    number of pushes in the newest running value that it has had; repeated until Reported."""

    key: int
    slice: int
    version: int


class RelayReport(NamedTuple):
    """Up, from a relay, in the place of Report: ``version`` is the last one that any of its ranks
    may have consumed, ``used`` the last one that all of them have (L2)."""

    key: int
    slice: int
    version: int
    used: int


class Reported(NamedTuple):
    """Down: the answer to Report."""

    key: int
    slice: int


class Fetch(NamedTuple):
    """Down: send the sum of this version, which other ranks lack (E4). Answered by a GIVEN frame,
    and repeated until that arrives."""

    key: int
    slice: int
    version: int


class Released(NamedTuple):
    """Up: the answer to Fetch if all readers have this sum, so that it is not kept any more."""

    key: int
    slice: int
    version: int


PEER = Codec(
    (
        Attach,
        Attached,
        Unmapped,
        Stranger,
        Ping,
        Credit,
        Pull,
        Ack,
        Standing,
        StandingSeen,
        Receipt,
        Stable,
        Open,
        Nack,
        Queued,
        Later,
        Resend,
        Report,
        Reported,
        Fetch,
        AbsentFrom,
        AbsentFromSeen,
        RelayReport,
        Released,
        Unpacks,
    )
)


class Envelope(NamedTuple):
    """A control message: its sender, epoch, and the worker's connection generation."""

    protocol: int
    job: str
    epoch: int
    rank: int
    incarnation: int
    server_incarnation: int
    generation: int
    records: tuple[Any, ...]


_READ = reader_of(Envelope)


def encode_envelope(envelope: Envelope) -> bytes:
    """The bytes of an envelope with its records."""
    records = tuple((type(record).__name__, *record) for record in envelope.records)
    return pack(envelope._replace(records=records))


def decode_envelope(data: bytes | memoryview) -> Envelope:
    """A checked envelope with checked records; ProtocolError if it is invalid."""
    raw = unpack(data, MAX_CONTROL)
    if isinstance(raw, tuple) and raw and raw[0] != PROTOCOL:
        raise other_protocol("control message", raw[0])
    try:
        envelope: Envelope = _READ(raw)
    except TypeError as error:
        raise ProtocolError(f"not a control message: {error}") from None
    return envelope._replace(records=tuple(map(PEER.build, envelope.records)))
