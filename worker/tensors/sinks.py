"""Sinks write the pieces of a sum into a tensor, as they arrive.

For a mean they divide by the number of ranks, unless the server has done so: true division for
floats and complex numbers, floor division for integers.

- ``write`` runs on the I/O thread, where only the C kernels may release the GIL. A piece that needs
  torch or numpy is kept, and converted with its neighbors in ``mark_complete``, on the completion
  thread. Without the kernels, numpy takes their place.
- Only ``finish``, on the user's thread, writes to strided memory, and makes the user's next
  operations wait for a device.
- Tensors created in the user's ``inference_mode`` can be written in that mode only, and modes
  belong to a thread. So sinks write to the memory itself, or in ``inference_mode``, where every
  tensor is writable.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, Final

import numpy as np
import torch
from torch.utils.dlpack import to_dlpack  # type: ignore[attr-defined]

from gradsum.proto import kernels
from gradsum.proto.codings.coding import Coding
from gradsum.proto.codings.names import form_of
from gradsum.proto.dtypes import HALVES
from gradsum.worker.tensors.host_buffers import Destination, LazyDestination, destination_of
from gradsum.worker.tensors.pieces import Piece, ReplyBatch, batch_replies, merge_pieces
from gradsum.worker.tensors.wire_bytes import WIRE, reals, wire_bytes

SMALL_ELEMENTS: Final = 500
"""The largest array for which numpy keeps the GIL."""


class Discard:
    """An output for a sum whose result is not needed. It discards all bytes written to it."""

    average = True
    needs_completion = False

    def write(self, offset: int, payload: memoryview, members: int, exponent: int) -> None: ...

    def mark_complete(self) -> None: ...


class IdentitySink(Discard):
    """A no-op sink for a single-process job, in which a tensor already equals its sum."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._tensor = tensor

    def finish(self) -> torch.Tensor:
        return self._tensor


class TensorSink:
    """Writes a sum into a tensor.

    Args:
        target: The tensor, its Destination, or a function that creates the tensor when the sum
            has arrived. A rank without a gradient needs one only if another rank pushed one
            (V5).
        wire: The element type of the payload.
        average: Whether to divide by the number of ranks.

    Attributes:
        push: The bytes and the event of this rank's push, held until ``finish``. Freeing a tensor
            or an event releases the GIL, so the I/O thread must not have the last reference.
    """

    def __init__(
        self,
        target: torch.Tensor | Destination | Callable[[], torch.Tensor],
        wire: str,
        average: bool,
    ) -> None:
        self.average = average
        self.push: object = None
        self._wire = wire
        self._pieces: list[Piece] = []
        self._array: np.ndarray[Any, Any] | None = None  # the destination; bfloat16 as int16
        self._same_type = False  # whether the tensor has the payload's element type
        self._code: int | None = None  # the payload's kernel type, if the tensor is float32
        self._destination: Destination
        if isinstance(target, torch.Tensor):
            self._destination = destination_of(target)
        else:
            self._destination = LazyDestination(target) if callable(target) else target
        if wire in WIRE and self._destination.is_allocated:
            self._open()

    @property
    def needs_completion(self) -> bool:
        """Whether pieces remain to be converted, or the result must be copied to a device."""
        return bool(self._pieces) or self._destination.needs_completion

    def write(
        self, offset: int, payload: memoryview, members: int, exponent: int
    ) -> Callable[[], None] | None:
        """Write the piece of the sum that starts at byte ``offset`` of the tensor's payload."""
        array = self._array
        native, divisor = kernels.native, members if self.average else 1
        if array is None or exponent or not payload:
            self._keep_piece(offset, payload, divisor, exponent)
        elif native is not None and self._same_type and divisor == 1:
            native.copy(array, offset, payload)
        elif native is not None and self._code is not None:
            start = offset if self._same_type else 2 * offset
            native.divide(array, start, payload, self._code, divisor)
        elif native is not None and len(payload) > SMALL_ELEMENTS * array.itemsize:
            self._keep_piece(offset, payload, divisor, exponent)
        elif self._same_type and (divisor == 1 or self._wire not in HALVES):
            size = array.itemsize
            write_plain(array[offset // size : (offset + len(payload)) // size], payload, divisor)
        elif self._code is not None:
            piece = array[offset // 2 : (offset + len(payload)) // 2]
            write_widened(piece, payload, self._wire, divisor)
        else:
            self._keep_piece(offset, payload, divisor, exponent)
        return None

    def _keep_piece(self, offset: int, payload: memoryview, divisor: int, exponent: int) -> None:
        """Copy a piece for a later conversion: to the destination, if it has the same type."""
        if not payload:
            return
        data = None
        if self._same_type:
            copy_bytes(self._view_bytes(), offset, payload)
        else:
            data = bytes(payload)
        self._pieces.append(Piece(offset, len(payload), divisor, exponent, data))

    def _view_bytes(self) -> memoryview:
        return memoryview(b"" if self._array is None else self._array.data).cast("B")

    def _take_pieces(self) -> list[Piece]:
        pieces, self._pieces = self._pieces, []
        return pieces

    def _open(self) -> None:
        """Cache the destination's memory as a flat array, and its element type."""
        dense = self._destination.dense
        if dense.dtype.is_complex:
            dense = reals(dense)
        dtype = dense.dtype
        self._same_type = dtype is WIRE[self._wire]
        if dtype is torch.float32:
            self._code = kernels.TYPES.get(self._wire)
        elif dtype is torch.bfloat16:
            dense = dense.view(torch.int16)
        if self._wire in HALVES:  # numpy() of the result itself would forbid resizing it later
            dense = torch.asarray(to_dlpack(dense), device="cpu")
        self._array = dense.numpy().reshape(-1)

    def _convert_pieces(self, flat: torch.Tensor, pieces: list[Piece]) -> None:
        """Write the pieces that had no destination yet, or must be decoded, rescaled or cast."""
        wire = self._wire
        if (form := form_of(wire)) is not None:
            for batch in batch_replies(pieces, form.coding):
                write_coded(flat[batch.start :], batch, form.coding)
            return
        size = WIRE[wire].itemsize
        if self._array is None:
            self._open()
            for offset, _, divisor, exponent, data in merge_pieces(pieces, size):
                self.write(offset, memoryview(data or b""), divisor, exponent)
            pieces = self._take_pieces()
        for offset, nbytes, divisor, exponent, data in merge_pieces(pieces, size):
            payload = memoryview(data) if data else self._view_bytes()[offset : offset + nbytes]
            if self._same_type and not exponent and wire not in HALVES:
                write_plain(np.frombuffer(payload, wire), payload, divisor)
            else:
                piece = flat[offset // size : (offset + nbytes) // size]
                write_halves(piece, payload, wire, divisor, exponent)

    def _write_pieces(self, pieces: list[Piece]) -> None:
        flat = reals(self._destination.dense)  # a new tensor must not be an inference tensor
        with torch.inference_mode():
            self._convert_pieces(flat, pieces)

    def _write_rest(self) -> None:
        if self._pieces:
            self._write_pieces(self._take_pieces())

    def mark_complete(self) -> None:
        """Write the remaining pieces, and start copying the result to its device, if any."""
        self._write_rest()
        self._destination.mark_complete()

    def finish(self) -> torch.Tensor:
        """Return the tensor with the whole sum. Pieces that no rank has pushed are zero."""
        self.push = None
        self._write_rest()
        return self._destination.finish()


class BitSink:
    """Writes broadcast bytes to a tensor unchanged, whatever its dtype."""

    average = True

    def __init__(self, target: torch.Tensor) -> None:
        self._destination = destination_of(target)
        self._bytes = wire_bytes(self._destination.dense)
        self.needs_completion = self._destination.needs_completion

    def write(self, offset: int, payload: memoryview, members: int, exponent: int) -> None:
        """Write one slice of the bytes that the root rank broadcast."""
        copy_bytes(self._bytes, offset, payload)

    def mark_complete(self) -> None:
        """Start copying the complete result to the target's device, unless that is the CPU."""
        self._destination.mark_complete()

    def finish(self) -> torch.Tensor:
        """Return the tensor with the root's values."""
        return self._destination.finish()


ARRAY_DTYPES: Final = frozenset(
    {torch.float32, torch.float64, torch.int8, torch.uint8, torch.int16, torch.int32, torch.int64}
)
"""The dtypes that an ArraySink supports, if they are sent uncompressed."""


class ArraySink:
    """Writes a sum to a flat numpy array without calling torch.

    If ``average`` is set, the sum is divided by the number of ranks.
    """

    __slots__ = ("_flat", "_pieces", "average")

    def __init__(self, flat: np.ndarray[Any, Any], average: bool) -> None:
        self._flat = flat
        self._pieces: list[Piece] = []  # in the array, but not divided yet
        self.average = average

    @property
    def needs_completion(self) -> bool:
        """Whether pieces remain to be divided."""
        return bool(self._pieces)

    def write(self, offset: int, payload: memoryview, members: int, exponent: int) -> None:
        """Write the piece of the sum that starts at byte ``offset``."""
        flat, native, divisor = self._flat, kernels.native, members if self.average else 1
        if native is not None and divisor == 1:
            native.copy(flat, offset, payload)
        elif native is not None and flat.dtype == np.float32:
            native.divide(flat, offset, payload, kernels.FLOAT32, divisor)
        elif native is not None and len(payload) > SMALL_ELEMENTS * flat.itemsize:
            native.copy(flat, offset, payload)
            self._pieces.append(Piece(offset, len(payload), divisor, 0, None))
        else:
            size = flat.itemsize
            write_plain(flat[offset // size : (offset + len(payload)) // size], payload, divisor)

    def mark_complete(self) -> None:
        """Divide the remaining pieces in place."""
        if self._pieces:
            pieces, self._pieces, size = self._pieces, [], self._flat.itemsize
            for offset, nbytes, divisor, _, _ in merge_pieces(pieces, size):
                part = self._flat[offset // size : (offset + nbytes) // size]
                write_plain(part, part.data, divisor)


def copy_bytes(out: memoryview, offset: int, payload: memoryview) -> None:
    """Copy a payload to ``out[offset:]``. With the C kernels, a long copy does not hold the GIL."""
    if kernels.native is None:
        out[offset : offset + len(payload)] = payload
    else:
        kernels.native.copy(out, offset, payload)


def write_plain(out: np.ndarray[Any, Any], payload: memoryview, divisor: int) -> None:
    """Write ``payload / divisor`` to an array of the same dtype, rounding integers down.

    For 16-bit floats the divisor must be 1.
    """
    source = np.frombuffer(payload, dtype=out.dtype)
    if divisor == 1:
        out[...] = source
    elif out.dtype.kind == "f":
        np.divide(source, divisor, out=out)
    else:
        out[...] = np.floor_divide(source, np.int64(divisor))


@cache
def _float16_table() -> np.ndarray[Any, Any]:
    """Return a float16-to-float32 lookup table. Multiplying quiets NaNs, like a hardware cast."""
    with np.errstate(invalid="ignore"):
        halves = np.arange(1 << 16, dtype=np.uint16).view(np.float16)
        return halves.astype(np.float32) * np.float32(1)


def write_widened(out: np.ndarray[Any, Any], payload: memoryview, wire: str, divisor: int) -> None:
    """Write 16-bit floats to a float32 array, with the same bits as the C kernel."""
    bits = np.frombuffer(payload, np.uint16)
    if wire == "bfloat16":
        np.left_shift(bits, 16, out=out.view(np.uint32), dtype=np.uint32)
    else:
        np.take(_float16_table(), bits, out=out, mode="clip")
    if divisor != 1:
        np.divide(out, divisor, out=out)


def write_halves(
    piece: torch.Tensor, payload: memoryview, wire: str, divisor: int, exponent: int
) -> None:
    """Write 16-bit floats times ``2**exponent / divisor`` to ``piece``, rounding only once."""
    raw = torch.empty(piece.shape, dtype=WIRE[wire], device="cpu")
    wire_bytes(raw)[:] = payload
    if divisor == 1 and not exponent:
        piece.copy_(raw)
        return
    large = exponent or piece.dtype == torch.float64  # a sum of bfloat16 may be beyond float32
    wide = raw.to(torch.float64 if large else torch.float32)
    piece.copy_(wide.mul_(2.0**exponent).div_(divisor))


def write_coded(out: torch.Tensor, batch: ReplyBatch, coding: Coding) -> None:
    """Decode a sum to the start of a flat CPU tensor, which may end within the last block."""
    direct = out.dtype is torch.float32 and batch.elements <= out.numel()
    if direct:
        alias = torch.asarray(to_dlpack(out), device="cpu")  # numpy() would forbid resizing
        values = alias.numpy()[: batch.elements]
    else:
        values = np.empty(batch.elements, "f4")
    coding.decode_reply(batch.join_replies(), values)
    values = values[: out.numel()]
    if batch.divisor != 1:
        values /= np.float32(batch.divisor)
    if not direct:
        out[: values.size].copy_(torch.from_numpy(values))
