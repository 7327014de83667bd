"""Converts between tensors and the payloads of messages."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from gradsum.proto import condensing
from gradsum.worker.exchange.pieces import Format, condense_piece, copy_piece, open_piece
from gradsum.worker.exchange.transfers import MIN_CONDENSED, PIECE_BYTES
from gradsum.worker.tensors.wire_bytes import dtype_name


def as_flat(tensor: Tensor) -> Tensor:
    """Return a tensor's elements in one dimension, which is a view if it is contiguous."""
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return dense.as_strided((dense.numel(),), (1,))


def as_bytes(tensor: Tensor) -> Tensor:
    """Return a tensor's bytes as a flat tensor, which is a view if it is contiguous."""
    return as_flat(tensor).view(torch.uint8)


def to_frame(tensor: Tensor, copy: bool) -> memoryview:
    """Return the data of a CPU tensor. Without ``copy``, it is a view if it is contiguous."""
    if not copy and tensor.dtype is torch.float32 and tensor.is_contiguous():
        return tensor.numpy(force=True).data
    return as_bytes(tensor).to("cpu", copy=copy).numpy().data


def from_bytes(frame: Any, dtype: torch.dtype, shape: Sequence[int]) -> Tensor:
    """Return a CPU tensor of a frame's bytes, without copying them if they are aligned."""
    if not len(frame):
        return torch.empty(shape, dtype=dtype, device="cpu")
    flat = torch.frombuffer(frame, dtype=dtype)
    if flat.data_ptr() % dtype.itemsize:
        flat = torch.frombuffer(bytearray(frame), dtype=dtype)
    return flat.view(shape).detach()


def condense_frames(
    frames: Sequence[memoryview], dtypes: Sequence[torch.dtype], level: int
) -> list[Any]:
    """Return the payloads of a message, in which condensed pieces replace each large frame."""
    payloads: list[Any] = []
    for frame, dtype in zip(frames, dtypes, strict=True):
        if not _is_condensed(frame.nbytes, level):
            payloads.append(frame)
            continue
        form = Format(dtype_name(dtype), dtype.itemsize, level)
        data = frame.cast("B")
        for start in range(0, len(data), PIECE_BYTES):
            piece = data[start : start + PIECE_BYTES]
            payloads.append(condense_piece(piece, form, is_shared=False))
    return payloads


def restore_frames(
    payloads: Sequence[Any], layouts: Sequence[tuple[torch.dtype, Sequence[int]]], level: int
) -> list[Tensor]:
    """Return CPU tensors for the result of ``condense_frames``, or raise ProtocolError."""
    remaining = iter(payloads)
    tensors = []
    for dtype, shape in layouts:
        if not _is_condensed(math.prod(shape) * dtype.itemsize, level):
            tensors.append(from_bytes(next(remaining), dtype, shape))
            continue
        tensors.append(torch.empty(shape, dtype=dtype, device="cpu"))
        data = as_bytes(tensors[-1]).numpy()
        for start in range(0, len(data), PIECE_BYTES):
            piece = data[start : start + PIECE_BYTES]
            copy_piece(piece, open_piece(next(remaining), len(piece)))
    return tensors


def _is_condensed(nbytes: int, level: int) -> bool:
    return level != condensing.NOTHING and nbytes >= MIN_CONDENSED


def split_rows(raw: Tensor, counts: Sequence[int], width: int) -> list[memoryview]:
    """Split CPU bytes into views of ``counts`` rows with ``width`` bytes each."""
    view, bounds = raw.numpy().data, itertools.accumulate(counts, initial=0)
    return [view[start * width : stop * width] for start, stop in itertools.pairwise(bounds)]
