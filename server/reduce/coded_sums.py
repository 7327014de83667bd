"""Sums of compressed payloads, which are added in float32 and compressed once for all readers.

Workers push uncompressed float32 to their machine's relay, which compresses the partial sum.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from gradsum.proto.codings.coding import CHUNK_ELEMENTS, Array
from gradsum.proto.codings.names import CodingSpec
from gradsum.server.reduce.buffers import (
    Allocator,
    PartialSum,
    SumResult,
    allocate_output,
    as_array,
)


class CompressedSum:
    """Accumulates the compressed payloads of one version of a slice in float32."""

    __slots__ = ("_coding", "_first", "_allocate", "_total", "_turn")

    def __init__(
        self,
        form: CodingSpec,
        payload: Any,
        allocate: Allocator,
        *,
        wide: bool = False,
        turn: int = 0,
    ) -> None:
        """Start a sum of compressed slices with ``payload``, which is plain float32 if ``wide``.

        ``turn`` is passed to ``Coding.encode`` when the result is compressed.
        """
        self._coding = form.coding
        self._allocate = allocate
        self._turn = turn & 0xFFFFFFFF
        self._first: Array | None = None  # the first coded payload
        if wide:
            self._total = as_array(payload, "f4").reshape(-1, self._coding.block).copy()
            return
        self._first = self._blocks(payload)
        self._total = np.zeros((len(self._first), self._coding.block), "f4")
        self.add(payload)

    def _blocks(self, payload: Any) -> Array:
        return as_array(payload, np.uint8).reshape(-1, self._coding.block_bytes)

    def add(self, payload: Any, wide: bool = False) -> None:
        with np.errstate(all="ignore"):
            if wide:
                self._total += as_array(payload, "f4").reshape(self._total.shape)
                return
            coded, rows = self._blocks(payload), max(CHUNK_ELEMENTS // self._coding.block, 1)
            for first in range(0, len(coded), rows):
                here = slice(first, first + rows)
                self._coding.add(coded[here], self._total[here])

    def partial_sum(self) -> PartialSum:
        """Return this machine's sum, compressed in the format of a push."""
        if self._first is None:
            coded = self._coding.encode(self._total, self._turn).reshape(-1)
        else:
            coded = self._coding.encode_partial(self._total, self._first)
        return PartialSum(self._copy_out(coded), False)

    def finish(self, members: int, mean: bool) -> SumResult:
        if mean:
            np.divide(self._total, np.float32(members), out=self._total)
        first = self._first
        if first is None:
            first = self._coding.encode(self._total, self._turn)
        coded = self._coding.reply(self._total, first)
        return SumResult(self._copy_out(coded), 0, 1 if mean else members)

    def _copy_out(self, coded: Array) -> Any:
        """Copy compressed bytes to an output buffer, in shared memory if available."""
        out = allocate_output(coded.nbytes, self._allocate)
        np.copyto(out, coded)
        return out.data
