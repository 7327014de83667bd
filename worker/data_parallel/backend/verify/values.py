"""Where the samples of a call lie, and when they are right. No I/O.

A gather must have the bits of the ranks' shards. A sum depends on the order of its terms, so it may
differ from the backend's by what rounding can do to terms of that magnitude.

Large terms may overflow, as under a ``GradScaler``. If a term is infinite or NaN, the sum must
not be finite.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_left
from collections.abc import Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

STRIDES: Final = range(901, 1100, 2)
"""Odd, so that samples do not stay in one column of a matrix."""

LEAST_SAMPLES: Final = 1024
"""Of each shard. A smaller shard is taken whole."""

MOST_SAMPLES: Final = 1 << 17
"""Of a call, besides its edges. They take at most 4 MiB of device memory."""

_PIECE_BYTES: Final = 64 << 10
"""Slices, chunks, windows and the pieces of a shard are usually multiples of this."""

_MOST_PIECES: Final = 4096
"""Of a call. In a larger one, only the ends of larger pieces are sampled."""

_UNIT: Final = 8
"""The elements to which a machine's shards are aligned. So many are sampled at each end."""

_OTHER_ROUNDINGS: Final = 3
"""Besides the additions within a machine: the sum of the machines, and divisions of a mean."""

_LATE_ROUNDINGS: Final = 3
"""FSDP2 divides a sum, casts it, and adds it to a gradient."""


class Positions(NamedTuple):
    """Ascending ``edges``, and then every ``stride``-th element from ``offset`` on."""

    offset: int
    stride: int
    edges: tuple[int, ...] = ()

    def select(self, values: Tensor, dim: int = 0) -> Tensor:
        """Return the samples along one dimension."""
        strided = values[(slice(None),) * dim + (slice(self.offset, None, self.stride),)]
        if not self.edges:
            return strided
        # A copy from pageable memory could make the host wait for the stream.
        indices = torch.tensor(self.edges, device="cpu", pin_memory=values.is_cuda)
        edges = values.index_select(dim, indices.to(values.device, non_blocking=True))
        shape = list(strided.shape)
        shape[dim] += len(self.edges)
        samples = values.new_empty(shape)  # autocast makes torch.cat refuse some dtypes
        samples.narrow(dim, 0, len(self.edges)).copy_(edges)
        samples.narrow(dim, len(self.edges), strided.shape[dim]).copy_(strided)
        return samples

    def find_samples(self, start: int, stop: int) -> list[int]:
        """Return the numbers of the samples among the elements from ``start`` to ``stop``."""
        edges = range(bisect_left(self.edges, start), bisect_left(self.edges, stop))
        first = len(self.edges) + len(range(self.offset, start, self.stride))
        return [*edges, *range(first, len(self.edges) + len(range(self.offset, stop, self.stride)))]

    def narrow(self, start: int, stop: int) -> Positions:
        """Return the positions of those samples in a tensor of only these elements."""
        offset = self.offset + len(range(self.offset, start, self.stride)) * self.stride - start
        edges = tuple(edge - start for edge in self.edges if start <= edge < stop)
        return Positions(offset, self.stride, edges)

    def locate(self, sample: int) -> int:
        """Return the element that has given a sample."""
        if self.edges and sample < len(self.edges):
            return self.edges[sample]
        return self.offset + (sample - len(self.edges)) * self.stride


def add_edges(
    positions: Positions, length: int, itemsize: int, shards: int, neighbors: int
) -> Positions:
    """Add the elements that have code of their own: the ends of each shard and piece.

    Args:
        length: The elements in each of the call's ``shards``.
        neighbors: The ranks of a machine, if they divide the tensor among themselves, or else 1.
    """
    if positions.stride == 1:
        return positions
    piece = _PIECE_BYTES // itemsize
    while length * shards > piece * _MOST_PIECES:
        piece *= 2
    aligned = length // (_UNIT * neighbors) * _UNIT  # the last rank also takes the remainder
    edges = set(range(aligned * neighbors, length))
    for size in {length, aligned or length, math.ceil(length / neighbors)}:
        for start in range(0, length, size):
            stop = min(start + size, length)
            edges.update(range(start, start + _UNIT), range(stop - _UNIT, stop))
            for bound in range(start + piece, stop, piece):
                edges.update((bound - 1, bound))
    strided = range(positions.offset, length, positions.stride)
    chosen = (edge for edge in edges if 0 <= edge < length and edge not in strided)
    return positions._replace(edges=tuple(sorted(chosen)))


def choose_positions(seed: str, length: int, shards: int) -> Positions:
    """Return the positions in each of several shards. They depend only on the arguments."""
    generator = random.Random(seed)
    stride = min(generator.choice(STRIDES), length // LEAST_SAMPLES)
    stride = max(stride, math.ceil(length * shards / MOST_SAMPLES))
    if stride > 1:
        stride |= 1
    return Positions(generator.randrange(min(stride, length)), stride)


class Rounding(NamedTuple):
    """How a sum is computed from its terms.

    Attributes:
        dtypes: Those to which it is rounded on its way.
        size: The number of its terms, which are added in float32 or wider between machines.
        additions: The most additions within a machine, which round to the tensor's dtype.
    """

    dtypes: frozenset[torch.dtype]
    size: int
    additions: int

    def add_gradients(self, dtypes: Sequence[torch.dtype]) -> Rounding:
        """Return the rounding of this sum after FSDP2 has added it to gradients of these dtypes."""
        additions = self.additions + _LATE_ROUNDINGS
        return Rounding(self.dtypes | frozenset(dtypes), self.size, additions)

    @property
    def tolerance(self) -> float:
        """The largest error, as a fraction of the sum of the terms' absolute values."""
        eps = max(torch.finfo(dtype).eps for dtype in self.dtypes)
        wide_eps = min(eps, torch.finfo(torch.float32).eps)
        return (self.additions + _OTHER_ROUNDINGS) * eps / 2 + self.size * wide_eps

    @property
    def underflow(self) -> float:
        """The further error of terms that are too small to have their whole precision."""
        return 2 * self.size * max(map(_find_least_step, self.dtypes))

    @property
    def largest_value(self) -> float:
        """The magnitude from which a partial sum may overflow."""
        return min(torch.finfo(dtype).max for dtype in self.dtypes) / (1 + self.tolerance)


def _find_least_step(dtype: torch.dtype) -> float:
    """Return the distance from zero to the next number that a dtype is sure to keep."""
    info = torch.finfo(dtype)
    if dtype == torch.float16:
        return info.tiny * info.eps
    return info.tiny  # a processor may flush subnormal numbers to zero


class Finding(NamedTuple):
    """The outcome of comparing the samples of one result.

    Attributes:
        wrong: Which samples are wrong.
        found, expected: The values of all samples, and their right ones.
        difference: The largest error, as a fraction of the magnitude of its terms.
        has_overflow: Whether a sum is not finite, for which its terms give a reason.
    """

    wrong: Tensor
    found: Tensor
    expected: Tensor
    difference: float = 0.0
    has_overflow: bool = False


def list_terms(values: Tensor, factor: float | Tensor) -> Tensor:
    """Return what the backend sums for real samples: their wide values, and their magnitudes."""
    if not values.is_floating_point():
        terms = values.to(torch.int64)
    elif isinstance(factor, Tensor):
        terms = values.to(torch.float64) * factor.detach().to(values.device).reshape(())
    else:
        terms = values.to(torch.float64) * factor
    return torch.stack([terms, terms.abs()])


def compare_bits(found: Tensor, expected: Tensor, dtype: torch.dtype) -> Finding:
    """Compare the samples of a gather. Their last dimension has the bytes of one element."""
    wrong = (found != expected).any(-1)
    if dtype.itemsize == 1:  # not all of these can be printed
        dtype = torch.uint8
    return Finding(wrong, found.view(dtype).squeeze(-1), expected.view(dtype).squeeze(-1))


def compare_integers(found: Tensor, totals: Tensor, divisor: int) -> Finding:
    """Compare sums of integers, which wrap around. ``totals`` are the sums of ``list_terms``."""
    total, magnitude = totals
    expected = total.div(divisor, rounding_mode="trunc").to(found.dtype)
    wrong = found != expected
    if divisor != 1:  # a mean depends on where its sum has wrapped around
        wrong &= (magnitude >= 0) & (magnitude <= torch.iinfo(found.dtype).max)
    return Finding(wrong, found, expected)


def compare_floats(
    found: Tensor, totals: Tensor, divisor: float, rounding: Rounding, before: Tensor | None = None
) -> Finding:
    """Compare sums that have been divided, and added to ``before``, with those of ``list_terms``.

    A term that is not finite must make the sum so, since a GradScaler relies on that. Whether large
    finite terms overflow depends on their order, so both outcomes are right.
    """
    total, magnitude = totals
    expected = total / divisor
    scale = magnitude / abs(divisor)
    if before is not None:
        expected = expected + before.double()
        scale = scale + before.double().abs()
    may_overflow = ~(torch.maximum(magnitude, scale) < rounding.largest_value)  # also for NaN
    is_finite = found.double().isfinite()
    is_comparable = is_finite & expected.isfinite()
    least_scale = rounding.underflow / min(abs(divisor), 1) / rounding.tolerance
    errors = (found.double() - expected).abs() / (scale + least_scale)
    errors = errors.where(is_comparable, 0.0)
    wrong = (errors > rounding.tolerance) | (~is_finite & ~may_overflow)
    if torch.float64 not in rounding.dtypes:  # otherwise the backend's sum may have overflowed
        wrong |= is_finite & ~is_comparable
    return Finding(wrong, found, expected, float(errors.max()), not bool(is_finite.all()))
