"""The formats of proto/codings/ as torch operations, for tensors on any device.

- No operation synchronizes with the host: shapes never depend on values, and no constant is copied.
- Finite blocks get the same bytes as with numpy, except for the order and the ties of ``topk`` and
  the last bits of the magnitude of ``onebit``. Decoding gives the same values.
- Hashes use int32, which wraps like numpy's uint32. Right shifts are masked to drop the sign.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from gradsum.proto.codings.coding import GOLDEN, TINY, Coding, ReplyLayout
from gradsum.proto.codings.dithering import MANTISSA, MIXERS, Dithering
from gradsum.proto.codings.fp8 import FP8_MAX, Fp8
from gradsum.proto.codings.int8 import Int8
from gradsum.proto.codings.onebit import OneBit
from gradsum.proto.codings.randomk import INDEX_BITS, SEED_SHIFTS, RandomK
from gradsum.proto.codings.topk import TopK

CHUNK: Final = 1 << 22
"""Elements processed at once. It bounds temporary memory, and amortizes kernel launches."""


def encode_blocks(coding: Coding, values: Tensor, seed: int) -> Tensor:
    """Encode rows of float32 as rows of bytes, like ``Coding.encode``."""
    match coding:
        case Int8():
            levels, head = _normalize(values, 127)
            body = levels.round_().to(torch.int8)
        case Fp8():
            levels, head = _normalize(values, FP8_MAX)
            body = levels.to(torch.float8_e4m3fn)
        case Dithering():
            head, body = _encode_dithering(coding, values, seed)
        case OneBit():
            head, body = _encode_onebit(coding, values)
        case TopK():  # torch ranks NaN above all numbers
            indices = values.abs().topk(coding.keep, dim=1, sorted=False).indices
            head, body = indices.to(torch.int16), values.gather(1, indices)
        case RandomK():
            head = _make_block_seeds(values, seed)
            body = values.gather(1, _draw_indices(coding, head))
            body.masked_fill_(~values.abs().amax(1, keepdim=True).isfinite(), math.nan)
        case _:
            raise NotImplementedError(
                f"{type(coding).__name__} compression has no encoder for device tensors"
            )
    return torch.cat((_reinterpret(head, torch.uint8), _reinterpret(body, torch.uint8)), dim=1)


def decode_blocks(coding: Coding, coded: Tensor) -> Tensor:
    """Decode rows of bytes to rows of float32, like ``Coding.decode``."""
    split = 2 * coding.keep if isinstance(coding, TopK) else 4
    head, body = coded[:, :split], coded[:, split:]
    match coding:
        case Int8():
            levels = body.view(torch.int8).float()
        case Fp8():
            levels = body.view(torch.float8_e4m3fn).float()
        case Dithering():
            levels = _unpack_bits(body, range(0, 8, coding.bits)).float().sub_(coding.steps)
        case OneBit():
            levels = _unpack_bits(body, range(7, -1, -1)).float().mul_(-2).add_(1)
        case TopK():
            return _scatter(coding, _reinterpret(head, torch.int16).long(), body)
        case RandomK():
            return _scatter(coding, _draw_indices(coding, _reinterpret(head, torch.int32)), body)
        case _:
            raise NotImplementedError(
                f"{type(coding).__name__} compression has no decoder for device tensors"
            )
    return levels.mul_(_reinterpret(head, torch.float32))


def decode_reply(coding: Coding, layout: ReplyLayout, fields: Sequence[Tensor]) -> Tensor:
    """Decompress a server's sum to a flat float32 tensor, like ``Coding.read``.

    The fields of the reply must be aligned in memory.
    """
    if layout is ReplyLayout.BLOCKS:
        coding = coding.reply_coding
        return decode_blocks(coding, fields[0].view(-1, coding.block_bytes)).view(-1)
    if layout is ReplyLayout.DENSE:
        return fields[0].view(torch.float32)
    counts = fields[0].view(torch.int16).long()
    total = counts.new_zeros(len(counts) * coding.block, dtype=torch.float32)
    if not fields[1].numel():
        return total
    indices, values = fields[1].view(torch.int16), fields[2].view(torch.float32)
    positions = torch.arange(len(indices), device=counts.device)
    rows = torch.searchsorted(counts.cumsum(0), positions, right=True)
    return total.scatter_(0, rows.mul_(coding.block).add_(indices), values)


def divide_exactly(values: Tensor, divisor: float) -> Tensor:
    """Divide with correct rounding. Given a Python number, CUDA multiplies by its reciprocal."""
    return values / values.new_full((), divisor)


def _normalize(values: Tensor, limit: float) -> tuple[Tensor, Tensor]:
    """Scale each block to a largest magnitude of ``limit``. Also returns the inverse factors."""
    largest = values.abs().amax(1, keepdim=True)
    factor = (largest.new_full((), limit) / largest).masked_fill_(largest <= float(TINY), 0)
    return values * factor, divide_exactly(largest, limit)


def _encode_onebit(coding: OneBit, values: Tensor) -> tuple[Tensor, Tensor]:
    absolute = values.abs()
    magnitude = absolute.mean(1, keepdim=True)
    if coding.feedback:
        magnitude = absolute.mul_(absolute / magnitude.clamp_min(float(TINY))).mean(1, keepdim=True)
    return magnitude, _pack_bits((values < 0).view(torch.uint8), range(7, -1, -1))


def _encode_dithering(coding: Dithering, values: Tensor, seed: int) -> tuple[Tensor, Tensor]:
    levels, scale = _normalize(values, coding.steps)
    if coding.stochastic:
        bits = levels.view(torch.int32) ^ _arange(coding.block, values) * _to_int32(GOLDEN)
        bits += _make_block_seeds(values, seed) + (scale.view(torch.int32) & MANTISSA)
        bits *= MIXERS[0]
        bits ^= _shift_right(bits, 16)
        bits *= MIXERS[1]
        levels.add_(_shift_right(bits, 8), alpha=2.0**-24)
        levels.floor_().clamp_(-coding.steps, coding.steps)
    else:
        levels.round_()
    return scale, _pack_bits(levels.add_(coding.steps).to(torch.uint8), range(0, 8, coding.bits))


def _make_block_seeds(values: Tensor, seed: int) -> Tensor:
    return (_arange(len(values), values)[:, None] + _to_int32(seed)) * _to_int32(GOLDEN)


def _draw_indices(coding: RandomK, seeds: Tensor) -> Tensor:
    indices = _arange(coding.keep, seeds)
    for shift in SEED_SHIFTS:
        factor, start = seeds >> shift | 1, _shift_right(seeds, 31 - shift)
        indices = (indices * factor + start) & (coding.block - 1)
        indices ^= indices >> INDEX_BITS // 2
    return indices.long()


def _scatter(coding: Coding, indices: Tensor, body: Tensor) -> Tensor:
    values = _reinterpret(body, torch.float32)
    return values.new_zeros((len(values), coding.block)).scatter_(1, indices, values)


def _pack_bits(codes: Tensor, shifts: range) -> Tensor:
    """Pack consecutive quantized values into bytes, at the bit offsets in ``shifts``."""
    groups = codes.view(len(codes), -1, len(shifts))
    return (groups << _make_shifts(shifts, codes)).sum(2, dtype=torch.uint8)


def _unpack_bits(packed: Tensor, shifts: range) -> Tensor:
    codes = packed[:, :, None] >> _make_shifts(shifts, packed)
    return codes.bitwise_and_((1 << abs(shifts.step)) - 1).flatten(1)


def _make_shifts(shifts: range, like: Tensor) -> Tensor:
    return torch.arange(shifts.start, shifts.stop, shifts.step, device=like.device).to(torch.uint8)


def _reinterpret(rows: Tensor, dtype: torch.dtype) -> Tensor:
    """Return the bytes of rows as another dtype. A wider one needs a copy, for alignment."""
    if dtype.itemsize > rows.element_size():
        rows = rows.clone(memory_format=torch.contiguous_format)
    return rows.reshape(-1).view(dtype).view(len(rows), -1)


def _arange(count: int, like: Tensor) -> Tensor:
    return torch.arange(count, dtype=torch.int32, device=like.device)


def _shift_right(bits: Tensor, count: int) -> Tensor:
    return (bits >> count).bitwise_and_((1 << 32 - count) - 1)


def _to_int32(value: int) -> int:
    return (value + 2**31) % 2**32 - 2**31
