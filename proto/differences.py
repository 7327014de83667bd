"""Differences: a lossless code for a buffer whose previous version the receiver has. No I/O.

Floats are subtracted as integers, so a small change gives a small step. Unchanged groups of numbers
are left out, and the other steps get an exp-Golomb code.
docs/internals/wire.md specifies the format.

The C extension and the NumPy form write the same bytes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from gradsum.errors import ProtocolError
from gradsum.proto import kernels

GROUP: Final = 8  # numbers
BLOCK: Final = 8192  # numbers
SAMPLES: Final = 64  # codes from which the order of a block is chosen
MAX_LEVELS: Final = 32

# The first byte of a block is its mode + 4 * its order.
UNCHANGED: Final = 0
RAW: Final = 1
SPARSE: Final = 2
DENSE: Final = 3

Update = tuple[Any, NDArray[np.uint8], NDArray[np.uint8] | None]
"""New bytes or a body, its base, and optionally an array that also receives the new bytes."""


def encode_difference(new: Any, base: Any, width: int) -> bytes:
    """Return the body that turns ``base`` into ``new``, and make ``base`` equal to ``new``.

    The body is empty if all bytes are equal, and exceeds the data by at most a byte for each block.

    Args:
        new: A contiguous buffer of any length and alignment.
        base: A writable buffer of the same length, which does not overlap ``new``.
        width: The size of their numbers, 2 or 4. Either is lossless for any data.
    """
    given, known = _view_bytes(new, base, width)
    if given.size != known.size:
        raise ValueError(f"a buffer of {given.size} bytes cannot have a base of {known.size}")
    return encode_differences([(given, known, None)], width)[0]


def apply_difference(body: Any, base: Any, width: int) -> None:
    """Update ``base`` in place with a received body, which must not change during the call.

    Raises:
        ProtocolError: The body is invalid. ``base`` is then unchanged.
    """
    apply_differences([(*_view_bytes(body, base, width), None)], width)


def encode_differences(batch: Sequence[Update], width: int) -> Sequence[bytes]:
    """Call ``encode_difference`` for disjoint pieces, on the payload threads."""
    if kernels.native is None:
        return [_encode_body(*each, width) for each in batch]
    return list(kernels.native.encode_differences(tuple(batch), width))


def apply_differences(batch: Sequence[Update], width: int) -> None:
    """Call ``apply_difference`` for disjoint pieces, on the payload threads."""
    if kernels.native is None:
        results: Sequence[int] = [_apply_body(*each, width) for each in batch]
    else:
        results = kernels.native.apply_differences(tuple(batch), width)
    if not all(results):
        body, base, _ = batch[results.index(False)]
        raise ProtocolError(
            f"the peer sent {len(body)} bytes that are no valid difference for {base.size} bytes",
            hint="if this repeats, set condense=false",
        )


def _view_bytes(source: Any, base: Any, width: int) -> tuple[NDArray[Any], NDArray[Any]]:
    given, known = np.frombuffer(source, np.uint8), np.frombuffer(base, np.uint8)
    if width not in (2, 4):
        raise ValueError(f"the width must be 2 or 4, not {width}")
    if not known.flags.writeable or np.may_share_memory(given, known):
        raise ValueError("the base must be writable, and must not overlap the other buffer")
    return given, known


def _split(data: NDArray[Any], width: int) -> tuple[list[NDArray[Any]], NDArray[Any]]:
    """Return views of the blocks, as signed integers, and of the bytes that fill no group."""
    end = data.size - data.size % (GROUP * width)
    numbers = data[:end].view(f"<i{width}")
    return [numbers[at : at + BLOCK] for at in range(0, numbers.size, BLOCK)], data[end:]


def _pack(values: NDArray[Any]) -> NDArray[np.uint8]:
    return np.packbits(values.astype(bool), bitorder="little")


def _encode_block(new: NDArray[Any], base: NDArray[Any]) -> bytes:
    is_changed = _pack(new != base) != 0
    if not is_changed.any():
        return bytes([UNCHANGED])
    steps = (new - base).reshape(-1, GROUP).compress(is_changed, axis=0).ravel().astype(np.int32)
    codes: NDArray[Any] = (steps << 1 ^ steps >> 31).view(np.uint32)
    sample = np.sort(codes[np.arange(SAMPLES) * (codes.size - 1) // (SAMPLES - 1)])
    order = (int(sample[SAMPLES // 2]) >> 1).bit_length()
    mode = DENSE if 2 * codes.size > new.size else SPARSE
    marks = _pack(is_changed ^ (mode == DENSE))
    parts = [np.array([mode + 4 * order], np.uint8), _pack(marks), marks[marks != 0]]
    parts += [(codes >> bit).astype(np.uint8) for bit in range(0, order & ~7, 8)]
    parts += [_pack(codes >> bit & 1) for bit in range(order & ~7, order)]
    codes >>= order
    while codes.size:
        is_nonzero = codes != 0
        codes = codes.compress(is_nonzero) - 1
        parts += [_pack(is_nonzero), _pack(codes & 1)]
        codes >>= 1
    coded = np.concatenate(parts).tobytes()
    return coded if len(coded) <= new.nbytes else bytes([RAW]) + new.tobytes()


def _encode_body(new: NDArray[Any], base: NDArray[Any], copy: Any, width: int) -> bytes:
    body = b""
    if not np.array_equal(new, base):
        blocks, rest = _split(new, width)
        coded = map(_encode_block, blocks, _split(base, width)[0], strict=True)
        body = b"".join([*coded, rest.tobytes()])
        base[:] = new
    if copy is not None:
        copy[:] = base
    return body


class _Reader:
    def __init__(self, body: NDArray[Any]) -> None:
        self.unread = body

    def read_bytes(self, count: int) -> NDArray[Any]:
        if count > self.unread.size:
            raise ValueError("the body is too short")
        taken, self.unread = self.unread[:count], self.unread[count:]
        return taken

    def read_bits(self, count: int) -> NDArray[Any]:
        packed = self.read_bytes((count + 7) // 8)
        if count % 8 and packed[-1] >> count % 8:
            raise ValueError("the padding of a bitmap is not zero")
        return np.unpackbits(packed, count=count, bitorder="little").view(bool)


def _read_levels(reader: _Reader, count: int) -> NDArray[Any]:
    values, places = np.zeros(count, np.uint32), np.arange(count)
    for level in range(MAX_LEVELS + 1):
        places = places.compress(reader.read_bits(places.size))
        if not places.size:
            return values
        values[places] += (reader.read_bits(places.size).astype(np.uint32) + 1) << level
    raise ValueError("a block has too many levels")


def _apply_block(reader: _Reader, block: NDArray[Any]) -> None:
    order, mode = divmod(int(reader.read_bytes(1)[0]), 4)
    if order >= (8 * block.itemsize if mode >= SPARSE else 1):
        raise ValueError("the order of a block is too large")
    if mode == RAW:
        block[:] = reader.read_bytes(block.nbytes).view(block.dtype)
    if mode < SPARSE:
        return
    groups = block.reshape(-1, GROUP)
    marks = np.zeros((len(groups) + 7) // 8, np.uint8)
    stored = np.flatnonzero(reader.read_bits(marks.size))
    marks[stored] = reader.read_bytes(stored.size)
    changed = np.flatnonzero(_Reader(marks).read_bits(len(groups)) ^ (mode == DENSE))
    codes: NDArray[Any] = np.zeros(GROUP * changed.size, np.uint32)
    for bit in range(0, order & ~7, 8):
        codes |= reader.read_bytes(codes.size).astype(np.uint32) << bit
    for bit in range(order & ~7, order):
        codes |= reader.read_bits(codes.size).astype(np.uint32) << bit
    codes |= _read_levels(reader, codes.size) << order
    codes = codes.astype(f"u{block.itemsize}")
    groups[changed] += (codes >> 1 ^ -(codes & 1)).astype(block.dtype).reshape(-1, GROUP)


def _apply_body(body: Any, base: NDArray[Any], copy: Any, width: int) -> bool:
    if len(body):
        reader, result = _Reader(np.frombuffer(body, np.uint8)), base.copy()
        blocks, rest = _split(result, width)
        try:
            for block in blocks:
                _apply_block(reader, block)
            rest[:] = reader.read_bytes(rest.size)
        except ValueError:
            return False
        if reader.unread.size:
            return False
        base[:] = result
    if copy is not None:
        copy[:] = base
    return True
