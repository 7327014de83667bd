"""Accumulators that sum the payloads of a slice (S2).

- The first payload becomes the accumulator if it is writable, as a received frame is.
- A condensed payload is expanded straight into the accumulator. The first one waits for the second
  payload, so that one pass can add it to a plain one, as from a worker on this machine.
- If readers share memory with this server, or the first payload is in its sender's memory, the
  first addition writes to this server's memory. This needs no extra copy.
- Half-precision floats, integers, and floats whose sum overflows are summed in a wider dtype. If
  all readers want the mean, it is divided here and rounded once: a mean always fits the input
  dtype, while a sum may not. Dividing on the readers would round twice or double the bytes sent.
- Other floats are divided by the readers, which is accurate enough and spreads the work.
- float32 and half precision try the C kernels first. These decline a payload that might overflow,
  so only the NumPy code handles overflow.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

import numpy as np

from gradsum.proto import kernels
from gradsum.proto.codings.names import form_of
from gradsum.proto.dtypes import HALVES
from gradsum.proto.kernels import FLOAT32
from gradsum.server.reduce.buffers import (
    WIDER,
    Allocator,
    Array,
    PartialSum,
    SumResult,
    as_array,
    ensure_owned,
    make_result,
    no_shared_memory,
    wider,
)
from gradsum.server.reduce.coded_sums import CompressedSum
from gradsum.server.reduce.half_floats import HalfConverter, HalfSum
from gradsum.server.reduce.integer_means import IntegerMean

_WIDER: Final = {"float32": "f8", "float64": "longdouble"}

BLOCK: Final = 1 << 16  # floats added at once when the sum replaces one of its operands


class Accumulator(Protocol):
    """Adds up the payloads that the ranks push for one sum of one tensor slice."""

    def add(self, payload: Any, wide: bool = False) -> None:
        """Add a payload to the sum.

        ``wide`` means that it was sent in a wider dtype to avoid overflow.
        """

    def partial_sum(self) -> PartialSum:
        """Return this machine's sum for a relay to forward. Called instead of ``finish``."""

    def finish(self, members: int, mean: bool) -> SumResult:
        """Return the final result. If ``mean``, it may already be divided by ``members``."""


class _SameDtypeSum:
    """Sums in the input dtype. On overflow, integers wrap around and floats become infinite."""

    __slots__ = ("_added", "_is_condensed", "_payload", "_scratch", "_allocate", "_wide", "_wire")

    def __init__(self, wire: str, payload: Any, allocate: Allocator, scratch: Array) -> None:
        """Start the sum with ``payload``. ``scratch`` is working memory for one block."""
        self._wire = wire
        self._allocate = allocate
        self._payload = payload
        self._scratch = scratch
        self._added = False
        self._wide: Array | None = None  # the sum, once a _FloatMean has overflowed
        native = kernels.native
        self._is_condensed = native is not None and type(payload) is native.Condensed

    def _expand_first(self, second: Any = None) -> bool:
        """Expand the first payload, and return whether that pass has also added ``second``.

        The kernel declines unless the first is finite, so the order of the two changes no bit.
        """
        first = self._payload
        block = self._allocate(first.nbytes)
        native = kernels.native
        self._is_condensed = False
        self._added = True
        if block is None or native is None:
            self._payload = memoryview(first)
            return False
        self._payload = block.data
        is_plain = second is not None and type(second) is not native.Condensed
        if is_plain and self._wire == "float32":
            if native.add(block, FLOAT32, second, FLOAT32, first, FLOAT32, 1):
                return True
        native.copy(block, 0, first)
        return False

    def add(self, payload: Any, wide: bool = False) -> None:
        if self._is_condensed and self._expand_first(None if wide else payload):
            return
        out = before = self._payload
        if not self._added:  # prefer shared memory, then the payload, then a new buffer
            view = memoryview(before)
            block = self._allocate(view.nbytes) if view.nbytes else None
            if block is not None:
                out = block.data
            elif view.readonly:
                out = np.empty(view.nbytes, np.uint8).data
        native = kernels.native
        if (
            native is None
            or wide
            or self._wire != "float32"
            or self._wide is not None
            or not native.add(out, FLOAT32, before, FLOAT32, payload, FLOAT32, 1)
        ):
            total = as_array(before, self._wire)
            result = total if out is before else as_array(out, self._wire)
            if wide:
                self._add_wide(total, as_array(payload, WIDER[self._wire]), result)
            else:
                self._add(total, as_array(payload, self._wire), result)
        self._payload, self._added = out, True

    def _add_wide(self, total: Array, given: Array, out: Array) -> None:
        if self._wire == "int64":
            upper, lower = given.reshape(2, -1)
            given = (upper << 32) + lower
        with np.errstate(all="ignore"):
            self._add(total, given.astype(self._wire), out)

    def _add(self, total: Array, given: Array, out: Array) -> None:
        with np.errstate(all="ignore"):
            np.add(total, given, out=out)

    def finish(self, members: int, mean: bool) -> SumResult:
        if self._is_condensed:
            self._expand_first()
        elif not self._added:
            self._payload = ensure_owned(self._payload, self._allocate)
        elif self._wide is not None:
            out = as_array(self._payload, self._wire)
            with np.errstate(all="ignore"):
                np.copyto(out, self._wide / (members if mean else 1), casting="unsafe")
            return SumResult(self._payload, exponent=0, divisor=1 if mean else members)
        return make_result((self._payload, 0, members))  # a SumResult, without a Python call

    def partial_sum(self) -> PartialSum:
        payload, wide = self.finish(1, False).payload, self._wide
        if wide is not None and wide.dtype == WIDER[self._wire]:
            fits = np.isfinite(as_array(payload, self._wire)) | ~np.isfinite(wide)
            if not fits.all():
                return PartialSum(wide.view(np.uint8).data, True)
        return PartialSum(payload, False)


class _FloatMean(_SameDtypeSum):
    """Averages float32 or float64, switching to a wider dtype if the sum would overflow."""

    __slots__ = ()

    def _add(self, total: Array, given: Array, out: Array) -> None:
        added = 0
        if self._wide is None:
            added = _add_finite(total, given, out, self._scratch.view(self._wire))
            if added == given.size:
                return
        self._add_wide(total, given, out, added)

    def _add_wide(self, total: Array, given: Array, out: Array, start: int = 0) -> None:
        with np.errstate(all="ignore"):
            if self._wide is None:
                self._wide = total.astype(_WIDER[self._wire])
            rest = self._wide[start:]
            np.add(rest, given[start:], out=rest)


def _add_finite(one: Array, other: Array, out: Array, scratch: Array) -> int:
    """Add two arrays into ``out``, stopping before the first block that overflows.

    Return the number of elements added. ``out`` may be ``one``, whose remaining elements are
    unchanged.
    """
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
                total = np.add(block, other[start : start + BLOCK], out=scratch[: block.size])
            except FloatingPointError:
                return start
            block[:] = total
    return one.size


class Adder:
    """A factory for the accumulators that sum tensor slices, chosen by the dtype that is sent."""

    def __init__(self, allocate: Allocator = no_shared_memory) -> None:
        """Create an accumulator factory.

        ``allocate`` provides shared memory for sums, which workers on this machine can read
        directly.
        """
        self._allocate = allocate
        self._blocks: dict[str, HalfConverter] = {}
        self._scratch = np.empty(BLOCK, "f8")

    def start(
        self, wire: str, payload: Any, mean: bool = False, *, wide: bool = False, turn: int = 0
    ) -> Accumulator:
        """Return a new accumulator, which takes ownership of ``payload``.

        Args:
            wire: The wire dtype.
            payload: The first contribution.
            mean: Whether all ranks so far want the mean rather than the sum.
            wide: Whether the payload has the wider dtype; see ``PartialSum``.
            turn: Passed to ``Coding.encode`` for compressed tensors.
        """
        # For speed, the name of a plain dtype is not parsed as a compression.
        form = None if wire in WIDER else form_of(wire)
        if form is not None:
            return CompressedSum(form, payload, self._allocate, wide=wide, turn=turn)
        if wide:
            _, size_factor = wider(wire)
            nbytes = memoryview(payload).nbytes // size_factor
            empty = self.start(wire, bytearray(nbytes), mean)
            empty.add(payload, wide)
            return empty
        if wire in HALVES:
            if wire not in self._blocks:
                self._blocks[wire] = HalfConverter(wire)
            return HalfSum(self._blocks[wire], payload, self._allocate)
        if not mean:
            return _SameDtypeSum(wire, payload, self._allocate, self._scratch)
        if wire in _WIDER:
            return _FloatMean(wire, payload, self._allocate, self._scratch)
        return IntegerMean(wire, payload, self._allocate)
