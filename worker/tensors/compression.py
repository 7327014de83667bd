"""How tensors are compressed for the network: by casts to 16 bits, or by a coding.

- ``Compression.fp16`` and ``Compression.bf16`` are casts. fp16 turns values beyond 65504 into
  infinities; bf16 keeps the range of float32 and has fewer digits.
- A string such as "topk:0.01+ef" names a coding (proto/codings/). "fp16", "bf16" and "none" are the
  casts. Tensors with fewer than LEAST elements are sent unchanged: coding would save little. If the
  coding has the momentum that the optimizer lacks, they are sent as int8, with the same options.
- Only floating-point tensors are compressed. Sums are computed in float32, and the result has the
  tensor's own dtype.
"""

from __future__ import annotations

from typing import ClassVar, Final, NamedTuple

import torch

from gradsum.proto.codings.names import CASTS, parse, wire_of
from gradsum.worker.tensors.wire_bytes import dtype_name

AUTO: Final = "auto"
"""Selects a compression by the speed of the links; see calls/auto_compression.py."""

LEAST: Final = 4096
"""Elements of the smallest tensor that is coded."""


class Compressor(NamedTuple):
    """What to do with tensors. wire: the dtype to cast float32 and float64 to; coding: the name of
    a coding. With neither, tensors are sent unchanged."""

    name: str
    wire: torch.dtype | None = None
    coding: str = ""

    def wire_for(self, tensor: torch.Tensor) -> torch.dtype | None:
        """The dtype to which this tensor is cast; None for its own."""
        return self.wire if tensor.dtype in _CAST else None

    def form_for(self, tensor: torch.Tensor, *, alone: bool) -> str | None:
        """The wire type of this tensor; None for its own dtype. alone: there is no other rank."""
        if self.coding:
            if tensor.dtype not in _CODED or alone:
                return None
            if tensor.numel() >= LEAST:
                return wire_of(self.coding)
            if not tensor.numel() or "+nesterov:" not in self.coding:
                return None
            return wire_of("int8+" + self.coding.partition("+")[2])
        wire = self.wire_for(tensor)
        return None if wire is None else dtype_name(wire)


class Compression:
    """Values for the argument ``compression``, under BytePS's names.

    none: send tensors unchanged. fp16, bf16: cast float32 and float64 tensors to 16 bits.
    """

    none: ClassVar[Compressor] = Compressor("none")
    fp16: ClassVar[Compressor] = Compressor("fp16", torch.float16)
    bf16: ClassVar[Compressor] = Compressor("bf16", torch.bfloat16)


def require_compressor(value: object, default: str = "none") -> Compressor:
    """The compressor of an argument. default: the setting, for None. Raises TypeError for another
    type, and ConfigError for a text that names no compression."""
    if value is None:
        value = default
    if isinstance(value, Compressor):
        return value
    if not isinstance(value, str):
        raise TypeError(
            f"compression={value!r}: use Compression.none, Compression.fp16, Compression.bf16, or "
            'a text such as "int8" or "topk:0.01+ef"'
        )
    found = getattr(Compression, value, None) if value in CASTS else None
    if isinstance(found, Compressor):
        return found
    if value != AUTO:
        parse(value)
    return Compressor(value, None, value)


_CAST: Final = frozenset({torch.float32, torch.float64})
_CODED: Final = frozenset({torch.float32, torch.float64, torch.float16, torch.bfloat16})
