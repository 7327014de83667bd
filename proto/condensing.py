"""Condensing: the lossless form in which payloads cross TCP. No I/O.

Rows of zeros are left out, and floats are sent as bit planes, most of which are empty. It is only
a form in transit: sums and recovery see the original bytes.
docs/internals/wire.md specifies the format.

The C extension converts a payload as late as it can, in the same pass as the cipher, the addition
or the write. A process without it sends and accepts only the removal of rows, in NumPy.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

import numpy as np

from gradsum.errors import ProtocolError
from gradsum.proto import kernels
from gradsum.proto.dtypes import CODES

# The levels of a connection: what may be left out of its payloads.
NOTHING: Final = 0
ZERO_ROWS: Final = 1
EVERYTHING: Final = 2

ROW: Final = 256  # bytes: an embedding row of 64 floats
MIN_PAYLOAD_BYTES: Final = 4096  # smaller payloads are sent unchanged
MAX_FRACTION: Final = 0.98  # of a payload, beyond which its condensed form is not used
MAX_RUN: Final = 0xFFFF  # rows that one word of the directory skips or stores
PROBES: Final = 32  # rows in the sample that is searched for zeros
SAMPLE_BLOCKS: Final = 32  # of float32, from which the ratio of a payload is estimated

_BLOCK: Final = 4 * ROW  # bytes of float32 whose bit planes are chosen together
_WIDTHS: Final = {CODES["float32"]: 4, CODES["bfloat16"]: 2, CODES["float16"]: 2}
_ZEROS: Final = bytes(ROW)
# Multiples of the golden ratio cover a payload evenly, and do not follow the rows of a matrix.
_SAMPLE_PLACES: Final = sorted(n * (5**0.5 - 1) / 2 % 1 for n in range(SAMPLE_BLOCKS))


class Body(Protocol):
    """A buffer to send in place of a payload. Reading it, or its ``len``, condenses the payload."""

    @property
    def size(self) -> int:
        """The bytes to send, or 0 until the payload has been condensed."""


class _Rows(bytes):
    @property
    def size(self) -> int:
        return len(self)


def find_level(is_enabled: bool) -> int:
    """Return the highest level that this process supports, given the setting ``condense``."""
    if not is_enabled:
        return NOTHING
    return ZERO_ROWS if kernels.native is None else EVERYTHING


def condense(
    payload: Any, encoding: int, ranks: int, level: int, *, is_shared: bool = False
) -> Body | None:
    """Return the body to send for a payload, or None if it is known not to shrink.

    Args:
        payload: Bytes that do not change until the body has been read.
        encoding: The code of their wire dtype or coding.
        ranks: The number by which their owner may have divided them, as DDP does.
        level: The level of the connection.
        is_shared: Whether the body may be sent to several peers before it has been read.
    """
    view = memoryview(payload)
    if level == NOTHING or view.nbytes < MIN_PAYLOAD_BYTES:
        return None
    width = _WIDTHS.get(encoding, 0) if level == EVERYTHING else 0
    if not width and not _has_zero_row(view.cast("B")):
        return None
    most = int(MAX_FRACTION * view.nbytes)
    if kernels.native is None:
        return _remove_zero_rows(view, most)
    odd_part = ranks // (ranks & -ranks)  # a power of two changes only the exponents
    body: Body = kernels.native.Condenser(view, width, odd_part, most, is_shared)
    return body


def estimate_ratio(payload: Any, ranks: int) -> float:
    """Return the fraction to which a sample of a payload of float32 shrinks."""
    view = memoryview(payload).cast("B")
    count = view.nbytes // _BLOCK
    starts = (int(count * fraction) * _BLOCK for fraction in _SAMPLE_PLACES)
    sample = b"".join([view[start : start + _BLOCK] for start in starts])
    body: Any = condense(sample, CODES["float32"], ranks, EVERYTHING)
    return 1.0 if body is None else len(body) / len(sample)


def open_body(body: memoryview, length: int) -> Any:
    """Return the writable payload of ``length`` bytes for a received body, or raise ProtocolError.

    It may still be condensed. It then supports the buffer protocol, ``len``, ``nbytes`` and slices.
    """
    try:
        if kernels.native is None:
            return _restore_zero_rows(body, length)
        return kernels.native.Condensed(body, length)
    except ValueError:
        raise ProtocolError(
            f"the peer sent {len(body)} bytes that are no valid condensed form of {length} bytes",
            hint="if this repeats, set checksum=true to test the network, or condense=false",
        ) from None


def _has_zero_row(view: memoryview) -> bool:
    """Return whether a sample of a payload's rows has one of zeros."""
    end = view.nbytes // ROW * ROW
    stride = (end // ROW // PROBES | 1) * ROW  # odd, so as not to follow the rows of a matrix
    if 0 not in view[:end].cast("Q")[:: stride // 8].tolist():  # most payloads return here
        return False
    return any(view[at : at + ROW].tobytes() == _ZEROS for at in range(0, end, stride))


def _remove_zero_rows(view: memoryview, most: int) -> Body | None:
    given = np.frombuffer(view, np.uint8)
    end = given.size // ROW * ROW
    rows = given[:end].view(np.uint64).reshape(-1, ROW // 8)
    is_stored = rows.any(axis=1)
    edges = np.flatnonzero(np.diff(is_stored, prepend=False, append=False))
    runs = np.diff(edges, prepend=0).reshape(-1, 2)  # rows to skip, and rows to store
    while (too_long := np.flatnonzero(runs.max(axis=1) > MAX_RUN)).size:
        index = int(too_long[0])
        skipped, stored = map(int, runs[index])
        first = (MAX_RUN, 0) if skipped > MAX_RUN else (skipped, MAX_RUN)
        runs[index] = skipped - first[0], stored - first[1]
        runs = np.insert(runs, index, first, axis=0)
    if ROW * int(is_stored.sum()) + given.size - end + 4 * len(runs) + 4 > most:
        return None
    parts = rows[is_stored], given[end:], runs[::-1].astype("<u2"), np.uint32(len(runs))
    return _Rows(b"".join(part.tobytes() for part in parts))


def _restore_zero_rows(body: memoryview, length: int) -> memoryview:
    count = int.from_bytes(body[-4:], "little")
    data_bytes = len(body) - 4 - 4 * count
    if data_bytes < 0 or count >> 24:
        raise ValueError("the directory is too long, or announces bit planes")
    runs = np.frombuffer(body[data_bytes:-4], "<u2").reshape(-1, 2)[::-1].astype(np.int64)
    stored_bytes, row_count = ROW * int(runs[:, 1].sum()), int(runs.sum())
    if row_count > length // ROW or stored_bytes + length % ROW != data_bytes:
        raise ValueError("the runs do not match the payload")
    data, payload = np.frombuffer(body[:data_bytes], np.uint8), np.zeros(length, np.uint8)
    is_stored = np.repeat(np.tile([False, True], count), runs.ravel())
    payload[: row_count * ROW].reshape(-1, ROW)[is_stored] = data[:stored_bytes].reshape(-1, ROW)
    payload[length - length % ROW :] = data[stored_bytes:]
    return payload.data
