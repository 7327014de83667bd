"""Parcels: messages whose header is as secret as their payloads. No I/O.

Table servers and the exchange use them, since their headers hold names. A parcel is sent as a
sequence of bodies, each sealed by itself: one with the header and the sizes of the payloads, then
the payloads in pieces. Small payloads travel in the first body. A payload that is condensed as it
is sealed is announced with its original size.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np

from gradsum.errors import ProtocolError
from gradsum.proto import kernels
from gradsum.proto.codec import pack, unpack
from gradsum.proto.handshake import Endpoint
from gradsum.proto.limits import MAX_SLICE
from gradsum.proto.sealing import Cipher, KeyState, Message

INLINE_BYTES: Final = 32 << 10  # of all payloads together: copying them costs less than a message
PIECE_BYTES: Final = MAX_SLICE

_HEADER: Final = b"H"
_PIECE: Final = b"P"
_SHORT: Final = b"S"  # the last piece of a payload, which may be shorter than announced

Parcel = tuple[Any, list[memoryview]]
"""A header of msgpack's types, and writable payloads."""


class Parcels:
    """Encodes and decodes the parcels at one end of a data connection.

    ``limit`` is the most bytes of payloads that a received parcel may have. Unless
    ``is_encrypting``, the messages of ``encode`` share the payloads' memory.
    """

    def __init__(self, endpoint: Endpoint, limit: int) -> None:
        self._outgoing, self._incoming = endpoint.outgoing, endpoint.incoming
        self.is_encrypting = isinstance(endpoint.outgoing, Cipher)
        self._limit = limit
        self._header: Any = None  # of the parcel that is arriving
        self._sizes: Sequence[int] = ()
        self._payloads: list[memoryview] = []
        self._pieces: list[memoryview] = []  # of its next payload

    @property
    def key_state(self) -> KeyState | None:
        """The state of the cipher for arrivals, if there is one."""
        return self._incoming.state if type(self._incoming) is Cipher else None

    def rewind(self, state: KeyState | None) -> None:
        """Return to the ``key_state`` from before a damaged message, which will come again."""
        if state is not None and type(self._incoming) is Cipher:
            self._incoming.rewind(state)

    def encode(self, header: Any, payloads: Sequence[Any] = ()) -> Iterator[Message]:
        """Yield the messages of a parcel."""
        views = [_view_bytes(each) for each in payloads]
        sizes = [view.nbytes for view in views]
        is_inline = sum(sizes) <= INLINE_BYTES
        first = pack((header, views if is_inline else sizes))
        yield self._seal(_HEADER, memoryview(first))
        for view in () if is_inline else views:
            if type(view) is not memoryview:
                yield self._seal(_SHORT, view)
                continue
            for start in range(0, len(view) or 1, PIECE_BYTES):
                yield self._seal(_PIECE, view[start : start + PIECE_BYTES])

    def _seal(self, head: bytes, body: memoryview) -> Message:
        return (head, body) if self._outgoing is None else self._outgoing.seal(head, body)

    def decode(self, head: bytes, body: memoryview | None) -> Parcel | None:
        """Return the parcel that a message completes, if any. Raise ProtocolError if invalid."""
        if self._incoming is not None:
            head, body = self._incoming.unseal(head, body)
        if head not in ((_PIECE, _SHORT) if self._sizes else (_HEADER,)):
            raise ProtocolError("the peer sent the parts of a message out of sequence")
        data = memoryview(bytearray()) if body is None else body
        return self._add_piece(head, data) if self._sizes else self._open_parcel(data)

    def _open_parcel(self, data: memoryview) -> Parcel | None:
        match unpack(data, PIECE_BYTES):
            case (header, tuple(parts)) if all(type(each) is bytes for each in parts):
                return header, [memoryview(bytearray(each)) for each in parts]
            case (header, tuple(parts)) if all(type(each) is int and each >= 0 for each in parts):
                if sum(parts) > self._limit:
                    raise ProtocolError(
                        f"the peer announced {sum(parts)} bytes, but the limit is {self._limit}"
                    )
                self._header, self._sizes, self._payloads = header, parts, []
                return None
        raise ProtocolError("the peer sent a message without a valid header")

    def _add_piece(self, head: bytes, piece: memoryview) -> Parcel | None:
        pieces = self._pieces
        missing = self._sizes[len(self._payloads)] - len(pieces) * PIECE_BYTES
        if head == _SHORT:
            missing = min(missing, len(piece))
        if len(piece) != min(missing, PIECE_BYTES):
            raise ProtocolError(f"the peer sent {len(piece)} bytes where {missing} were missing")
        pieces.append(piece)
        if len(piece) == missing:
            self._payloads.append(np.concatenate(pieces).data if len(pieces) > 1 else piece)
            self._pieces = []
        if len(self._payloads) < len(self._sizes):
            return None
        parcel, self._sizes, self._payloads = (self._header, self._payloads), (), []
        return parcel


def _view_bytes(payload: Any) -> Any:
    """Return a payload as flat bytes, but leave a Condenser that makes one piece unread."""
    is_condenser = kernels.native is not None and type(payload) is kernels.native.Condenser
    if is_condenser and INLINE_BYTES < payload.nbytes <= PIECE_BYTES:
        return payload
    view = memoryview(payload)
    return view.cast("B") if view.nbytes else memoryview(b"")
