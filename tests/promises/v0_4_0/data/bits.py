"""Inputs with given bits, and digests of results, which are the same on every processor."""

from __future__ import annotations

import hashlib
import math

import torch


def make_noise(seed, *shape):
    """Return float32 numbers of both signs and many magnitudes, which use all of their bits."""
    index = torch.arange(math.prod(shape)) + 1009 * (seed + 1)
    mixed = (index * index % 2147483647 * 48271 + index * 7919) % 2147483647
    bits = (mixed & 0x7FFFFF) | (116 + (mixed >> 23) % 11) << 23
    signs = 1 - 2 * (mixed >> 30)
    return (bits.int().view(torch.float32) * signs).reshape(shape)


def digest(tensor):
    """Return a text that depends on the dtype and on all bits, except those within a NaN."""
    flat = tensor.detach().to_dense().cpu().flatten().clone()
    if flat.is_complex():
        flat = torch.view_as_real(flat).flatten()
    if flat.is_floating_point():
        flat[flat.isnan()] = math.nan
    data = flat.view(torch.uint8).numpy().tobytes()
    return f"{str(tensor.dtype).removeprefix('torch.')} {hashlib.sha256(data).hexdigest()[:16]}"


def summarize(tensor):
    """Return a few elements and two means, for a result whose rounding depends on the processor."""
    flat = tensor.detach().to_dense().cpu().double().flatten()
    weights = make_noise(7, len(flat)).sign()
    return [
        *flat[:: len(flat) // 3].tolist(),
        flat.abs().mean().item(),
        (flat * weights).mean().item(),
    ]
