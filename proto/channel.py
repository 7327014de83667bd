"""Framing and ordering for the connections between a worker and a server (C1). No I/O.

It encodes and decodes the messages of both ends, and presents them as two ordered streams: records
on the control connection, and frames, which are striped over the data connections. A message that
is malformed, altered, missing or duplicated raises ProtocolError, which forces a reconnect.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Any, Final

from gradsum.errors import ProtocolError
from gradsum.proto.condensing import NOTHING, open_body
from gradsum.proto.data import (
    ABSENT,
    CONDENSED,
    KINDS,
    PLACED,
    PLAIN,
    RELEASE,
    Frame,
    new_header,
)
from gradsum.proto.handshake import Endpoint
from gradsum.proto.limits import MAX_HEADER, MAX_IN_FLIGHT, MAX_SLICE, PROTOCOL
from gradsum.proto.peer import Envelope, encode_envelope
from gradsum.proto.sealing import Cipher, KeyState

HEAD: Final = struct.Struct("<BQIIQqBhIiQQQQQBH")
"""The fixed part of a data frame: Header fields, credit grant, sequence number, body form and mask
length.

The mask and the RELEASE entries follow.
"""

# The parts of HEAD's fields. For speed they are sliced, since a named tuple would cost a call.
_HEADER_FIELDS: Final = slice(0, 11)  # those of Header, without its mask
_GRANT_FIELDS: Final = slice(11, 14)
_FRAMING_FIELDS: Final = slice(14, 17)  # sequence number, body form and mask length

ReadReference = Callable[[memoryview, int], memoryview]
"""Returns a payload in the peer's shared memory, given its encoded reference and its length."""


class UnreadableMemory(ProtocolError):
    """The peer's shared memory cannot be read, so the connection must fall back to TCP."""


class Channel:
    """Encodes and decodes messages at one end of a worker-server connection.

    ``peer`` labels received frames. ``read`` is None unless the ends share memory.
    ``condensing`` is the level that they have agreed on.
    """

    def __init__(
        self,
        peer: int,
        endpoints: Sequence[Endpoint],
        read: ReadReference | None,
        condensing: int = NOTHING,
    ) -> None:
        self.peer = peer
        self.local = read is not None
        self.condensing = NOTHING if self.local else condensing
        self._read = read
        self._outgoing = [each.outgoing for each in endpoints]
        self._incoming = [each.incoming for each in endpoints]
        self._loads = [0] * len(endpoints)  # bytes sent on each data connection
        self._latest = [0] * len(endpoints)  # number of the last frame received on each
        self._overtaking: dict[int, Frame] = {}  # frames that wait for those of other connections
        self._frames_out = self._frames_in = 0
        self._envelopes_out = self._envelopes_in = 0

    def read_key_state(self, index: int) -> KeyState | None:
        """Return the state of the cipher for arrivals on a data connection, if there is one."""
        protection = self._incoming[index]
        return protection.state if type(protection) is Cipher else None

    def encode_records(self, epoch: int, records: Sequence[Any]) -> bytes:
        """Encode control records as one message with the next sequence number."""
        self._envelopes_out += 1
        return encode_envelope(Envelope(PROTOCOL, self._envelopes_out, epoch, tuple(records)))

    def check_sequence(self, envelope: Envelope) -> None:
        """Raise ProtocolError if a control message does not have the next sequence number."""
        self._envelopes_in += 1
        if envelope.seq != self._envelopes_in:
            raise ProtocolError(
                f"the peer sent a message out of sequence: control message {envelope.seq}, "
                f"expected {self._envelopes_in}"
            )

    def encode(
        self, frame: Frame, place: bytes | None = None
    ) -> tuple[int, bytes, memoryview | None]:
        """Encode a frame and return the index of the data connection to use, the head and the body.

        ``place`` is a shared-memory reference to send instead of the payload.
        """
        header, form, body = frame.header, PLAIN, frame.payload or None
        if place is not None:
            form, body = PLACED, memoryview(place)
        elif frame.condensed is not None:
            form, body = CONDENSED, frame.condensed
        self._frames_out += 1
        fields = header[:-1]  # all but the mask, whose length varies
        head = HEAD.pack(*fields, *frame.grant, self._frames_out, form, len(header.mask))
        head += header.mask + frame.releases
        index, loads = 0, self._loads
        if len(loads) > 1:
            index = loads.index(min(loads))
            loads[index] += len(head) + header.length
        protection = self._outgoing[index]
        if protection is not None:
            head, body = protection.seal(head, body)
        return index, head, body

    def decode(self, index: int, head: bytes, body: memoryview | None) -> list[Frame]:
        """Decode a message of data connection ``index``. Returns the frames that are next in
        order."""
        if len(head) > MAX_HEADER:
            raise ProtocolError(
                f"the peer sent a data header of {len(head)} bytes, but the limit is {MAX_HEADER}"
            )
        protection = self._incoming[index]
        if protection is not None:
            head, body = protection.unseal(head, body)
        if len(head) < HEAD.size:
            raise ProtocolError(
                f"the peer sent a data header of {len(head)} bytes, expected at least {HEAD.size}"
            )
        fields = HEAD.unpack_from(head)
        seq, form, mask_bytes = fields[_FRAMING_FIELDS]
        end = HEAD.size + mask_bytes
        header = new_header((*fields[_HEADER_FIELDS], head[HEAD.size : end]))
        if (
            header.kind not in KINDS
            or header.length > MAX_SLICE
            or (header.members < 0 and header.kind > ABSENT)
            or end > len(head)
            or (len(head) - end) % RELEASE.size
        ):
            raise ProtocolError(f"the peer sent an invalid data header: {header}")
        frame = Frame(self.peer, header, body, fields[_GRANT_FIELDS], head[end:])
        nbytes = len(body or b"")
        if body and form == CONDENSED and self.condensing and nbytes <= header.length:
            if nbytes < header.length:
                frame.payload, frame.saved = open_body(body, header.length), header.length - nbytes
        elif form != PLAIN or nbytes != header.length:
            self._read_reference(frame, form)
        # For speed, a frame that arrives in order does not pass through the reordering.
        if seq != self._frames_in + 1 or self._overtaking:
            return self._reorder(index, seq, frame)
        self._frames_in = self._latest[index] = seq
        return [frame]

    def _read_reference(self, frame: Frame, form: int) -> None:
        """Replace a frame's body, which must refer to shared memory, by that payload."""
        header, body = frame.header, frame.payload
        if body is not None and form == PLACED and self._read is not None:
            try:
                frame.payload = self._read(body, header.length)
            except ProtocolError as error:
                raise UnreadableMemory(error.message) from None
        else:
            raise ProtocolError(
                "the peer sent a frame whose body does not match its header or transport: "
                f"{header} with {len(body or b'')} bytes in form {form}"
            )

    def _reorder(self, index: int, seq: int, frame: Frame) -> list[Frame]:
        expected = self._frames_in + 1
        repeated = seq <= self._latest[index] or seq in self._overtaking
        self._latest[index] = seq
        skipped = min(self._latest) > expected  # no connection can deliver it any more
        if repeated or skipped or not expected <= seq < expected + MAX_IN_FLIGHT:
            raise ProtocolError(
                f"the peer sent a frame out of sequence: data frame {seq} ({frame.header}), "
                f"expected {expected}"
            )
        self._overtaking[seq] = frame
        ready = []
        while self._frames_in + 1 in self._overtaking:
            self._frames_in += 1
            ready.append(self._overtaking.pop(self._frames_in))
        return ready
