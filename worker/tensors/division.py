"""Division: the mean of a sum, written to where it belongs.

The server sums. The worker divides by the number of ranks, unless the server has done so: true
division for floats and complex numbers, floor division for integers.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import torch
from torch.utils.dlpack import to_dlpack  # type: ignore[attr-defined]

from gradsum.proto.codings.coding import Coding
from gradsum.worker.tensors.wire_bytes import WIRE, wire_bytes


def write_plain(out: np.ndarray[Any, Any], payload: memoryview, divisor: int) -> None:
    """Write a payload of the array's own type in one pass. Half types need a divisor of 1."""
    source = np.frombuffer(payload, dtype=out.dtype)
    if divisor == 1:
        out[...] = source
    elif out.dtype.kind == "f":
        np.divide(source, divisor, out=out)
    else:
        out[...] = np.floor_divide(source, np.int64(divisor))


@cache
def _float16_table() -> np.ndarray[Any, Any]:
    """Every float16 as float32. The product makes NaNs quiet, as the processor's cast does."""
    with np.errstate(invalid="ignore"):
        return np.arange(1 << 16, dtype="u2").view("f2").astype("f4") * np.float32(1)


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
    """16-bit floats: value * 2**exponent / divisor, computed in a wider type and rounded once."""
    raw = torch.empty(piece.shape, dtype=WIRE[wire], device="cpu")
    wire_bytes(raw)[:] = payload
    if divisor == 1 and not exponent:
        piece.copy_(raw)
        return
    large = exponent or piece.dtype == torch.float64  # a sum of bfloat16 may be beyond float32
    wide = raw.to(torch.float64 if large else torch.float32)
    piece.copy_(wide.mul_(2.0**exponent).div_(divisor))


def write_coded(out: torch.Tensor, payload: memoryview, coding: Coding, divisor: int) -> None:
    """Decode a sum to the start of a flat CPU tensor, which may end within the last block."""
    reply = np.frombuffer(payload, np.uint8)
    if out.dtype is torch.float32:
        elements = coding.split_reply(reply).elements
        if elements <= out.numel():
            alias = torch.asarray(to_dlpack(out), device="cpu")  # numpy() would forbid resizing
            array = alias.numpy()[:elements]
            coding.read(reply, array)
            if divisor != 1:
                array /= np.float32(divisor)
            return
    values = coding.read(reply).reshape(-1)[: out.numel()]
    if divisor != 1:
        values /= np.float32(divisor)
    out[: values.size].copy_(torch.from_numpy(values))
