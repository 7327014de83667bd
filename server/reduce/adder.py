"""Adder: the arithmetic of the service (S2).

- The first payload becomes the accumulator if its memory may be written, as that of a received
  frame may; later payloads are added to it.
- If readers share memory with this server, or the first payload lies in its sender's memory, the
  first addition puts the sum into this server's memory. No payload is copied for that.
- Half types, integers, and floats whose sum overflows are summed in a wider type. If all readers
  want the mean, it is divided here and rounded once: a mean always fits the type of its numbers,
  while a sum may not. If readers divided, they would round twice or receive twice the bytes.
- Other floats are divided by the readers: that is exact enough and shares the work.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

import numpy as np

from gradsum.proto.codings.names import form_of
from gradsum.proto.dtypes import HALVES
from gradsum.server.reduce.buffers import (
    WIDER,
    Array,
    Part,
    Take,
    Total,
    elements,
    nowhere,
    owned,
    wider,
)
from gradsum.server.reduce.coded_sums import Coded
from gradsum.server.reduce.half_floats import Blocks, Halves
from gradsum.server.reduce.integer_means import IntegerMean

_WIDER: Final = {"float32": "f8", "float64": "longdouble"}

BLOCK: Final = 1 << 16  # floats added at once when the sum replaces one of its operands


class Accumulator(Protocol):
    """The growing sum of one round of one slice."""

    def add(self, payload: Any, wide: bool = False) -> None:
        """Add the next contribution: a buffer of the slice's elements; wide: see ``Part``."""

    def part(self) -> Part:
        """The sum of this machine, for the one between machines; instead of ``finish``."""

    def finish(self, members: int, mean: bool) -> Total:
        """The sum, or possibly the ``mean`` if all readers want that; the last call."""


class _Exact:
    """A sum in the numbers' own type: integers wrap around, floats become infinite."""

    __slots__ = ("_dtype", "_payload", "_sum", "_take", "_view")

    def __init__(self, dtype: np.dtype[Any], payload: Any, take: Take) -> None:
        self._dtype = dtype
        self._take = take
        self._payload = payload
        self._view = elements(payload, dtype)
        self._sum: Array | None = None

    def _place(self) -> Array:
        """The memory for the sum: shared, else that of the payload, else new."""
        block = self._take(self._view.nbytes) if self._view.nbytes else None
        if block is not None:
            self._payload = block.data
            return block.view(self._dtype)
        if self._view.flags.writeable:
            return self._view
        fresh = np.empty_like(self._view)
        self._payload = fresh.view(np.uint8).data
        return fresh

    def add(self, payload: Any, wide: bool = False) -> None:
        if self._sum is None:
            self._sum = self._place()
        if wide:
            self._add_wide(payload, self._sum)
        else:
            self._add(elements(payload, self._dtype), self._sum)
        self._view = self._sum

    def _add_wide(self, payload: Any, out: Array) -> None:
        given = elements(payload, WIDER[self._dtype.name])
        if self._dtype == np.int64:
            upper, lower = given.reshape(2, -1)
            given = (upper << 32) + lower
        with np.errstate(all="ignore"):
            self._add(given.astype(self._dtype), out)

    def _add(self, given: Array, out: Array) -> None:
        with np.errstate(all="ignore"):
            np.add(self._view, given, out=out)

    def finish(self, members: int, mean: bool) -> Total:
        if self._sum is None:
            self._payload = owned(self._payload, self._take)
        return Total(self._payload, 0, members)

    def part(self) -> Part:
        return Part(self.finish(1, False).payload, False)


class _Floats(_Exact):
    """The mean of float32 or float64: summed in the own type until a number would overflow."""

    __slots__ = ("_spare", "_wide")

    def __init__(self, dtype: np.dtype[Any], payload: Any, take: Take, spare: Array) -> None:
        """spare: working memory for one block."""
        super().__init__(dtype, payload, take)
        self._spare = spare.view(dtype)[:BLOCK]
        self._wide: Array | None = None

    def _add(self, given: Array, out: Array) -> None:
        if self._wide is None:
            added = _add_finite(self._view, given, out, self._spare)
            if added == given.size:
                return
            self._wide = self._view.astype(_WIDER[self._dtype.name])
            given, rest = given[added:], self._wide[added:]
        else:
            rest = self._wide
        with np.errstate(all="ignore"):
            np.add(rest, given, out=rest)

    def _add_wide(self, payload: Any, out: Array) -> None:
        if self._wide is None:
            self._wide = self._view.astype(_WIDER[self._dtype.name])
        self._add(elements(payload, WIDER[self._dtype.name]), out)

    def part(self) -> Part:
        wide = self._wide
        found = super().part()
        if wide is None or wide.dtype != WIDER[self._dtype.name]:
            return found
        fits = np.isfinite(elements(found.payload, self._dtype)) | ~np.isfinite(wide)
        return found if fits.all() else Part(wide.view(np.uint8).data, True)

    def finish(self, members: int, mean: bool) -> Total:
        if self._wide is None or self._sum is None:
            return super().finish(members, mean)
        with np.errstate(all="ignore"):
            np.copyto(self._sum, self._wide / (members if mean else 1), casting="unsafe")
        return Total(self._payload, 0, 1 if mean else members)


def _add_finite(one: Array, other: Array, out: Array, spare: Array) -> int:
    """Write the sum to ``out``, which may be ``one``, up to the first block with an overflow.
    Returns how many numbers were added; the rest of ``one`` is unchanged."""
    with np.errstate(over="raise", invalid="ignore"):
        try:
            if out is not one:
                np.add(one, other, out=out)
                return one.size
        except FloatingPointError:
            return 0
        for start in range(0, one.size, BLOCK):
            block = one[start : start + BLOCK]
            try:
                total = np.add(block, other[start : start + BLOCK], out=spare[: block.size])
            except FloatingPointError:
                return start
            block[:] = total
    return one.size


class Adder:
    """Creates the accumulator for a wire dtype."""

    __slots__ = ("_blocks", "_spare", "_take")

    def __init__(self, take: Take = nowhere) -> None:
        """take: allocates shared memory for sums that readers on this host can map."""
        self._take = take
        self._blocks: dict[str, Blocks] = {}
        self._spare = np.empty(BLOCK, "f8")

    def start(
        self, wire: str, payload: Any, mean: bool = False, *, wide: bool = False, turn: int = 0
    ) -> Accumulator:
        """An accumulator that owns ``payload``. mean: no rank has asked for the sum so far. turn:
        see ``Coding.encode``."""
        form = None if wire in WIDER else form_of(wire)
        if form is not None:
            return Coded(form, payload, self._take, wide=wide, turn=turn)
        if wide:
            nbytes = memoryview(payload).nbytes // wider(wire)[1]
            empty = self.start(wire, bytearray(nbytes), mean)
            empty.add(payload, wide)
            return empty
        if wire in HALVES:
            if wire not in self._blocks:
                self._blocks[wire] = Blocks(wire)
            return Halves(self._blocks[wire], payload, self._take)
        if not mean:
            return _Exact(np.dtype(wire), payload, self._take)
        if wire in _WIDER:
            return _Floats(np.dtype(wire), payload, self._take, self._spare)
        return IntegerMean(wire, payload, self._take)
