"""How tensors are compressed for the network: by casts to 16 bits, or by a coding.

- ``Compression.fp16`` and ``Compression.bf16`` are casts. fp16 turns values beyond 65504 into
  infinities; bf16 keeps the range of float32 and has fewer digits.
- A string such as "topk:0.01+ef" names a coding (proto/codings/). "fp16", "bf16" and "none" are the
  casts. Tensors with fewer than MIN_CODED_ELEMENTS elements are sent unchanged: coding would save
  little. If the coding applies momentum in place of the optimizer, they are sent as int8, with the
  same options.
- "onebit" has no zero, so sparse embeddings are sent as int8 instead, with the same options.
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

MIN_CODED_ELEMENTS: Final = 4096
"""Tensors with fewer elements are not quantized or sparsified."""


class Compressor(NamedTuple):
    """A compression method. Without ``wire`` or ``coding``, tensors are sent unchanged.

    Attributes:
        wire: The dtype to which float32 and float64 tensors are cast.
        coding: The name of a compressed format, such as "int8".
    """

    name: str
    wire: torch.dtype | None = None
    coding: str = ""

    @property
    def keeps_zeros(self) -> bool:
        """Whether an element that is zero on all ranks is zero in the sum."""
        return not self.coding.startswith("onebit")

    def adapt_to_rows(self) -> Compressor:
        """Return the compression for a sparse embedding, whose unused rows must stay zero."""
        if self.keeps_zeros:
            return self
        return self._replace(coding=self.coding.replace("onebit", "int8", 1))

    def wire_for(self, tensor: torch.Tensor) -> torch.dtype | None:
        """Return the dtype to which the tensor is cast for sending, or None if it is not cast."""
        return self.wire if tensor.dtype in _CAST else None

    def compress(self, tensor: torch.Tensor) -> tuple[torch.Tensor, torch.dtype]:
        """Return the tensor after the cast, if any, and the context for ``decompress``."""
        return tensor.to(self.wire_for(tensor) or tensor.dtype), tensor.dtype

    def decompress(self, tensor: torch.Tensor, ctx: torch.dtype) -> torch.Tensor:
        """Cast a result of ``compress`` back to its original dtype."""
        return tensor.to(ctx)

    def form_for(self, tensor: torch.Tensor, *, alone: bool) -> str | None:
        """Return the format in which to send the tensor, or None to send it in its own dtype.

        Codings are disabled if ``alone`` is set, which means that there is no other rank.
        """
        if self.coding:
            if tensor.dtype not in _CODED or alone:
                return None
            if tensor.numel() >= MIN_CODED_ELEMENTS:
                return wire_of(self.coding)
            if not tensor.numel() or "+nesterov:" not in self.coding:
                return None
            return wire_of("int8+" + self.coding.partition("+")[2])
        wire = self.wire_for(tensor)
        return None if wire is None else dtype_name(wire)


class Compression:
    """Values for the ``compression`` argument, with the same names as in BytePS.

    Attributes:
        none: Send tensors unchanged.
        fp16: Cast float32 and float64 tensors to float16.
        bf16: Cast float32 and float64 tensors to bfloat16.
    """

    none: ClassVar[Compressor] = Compressor("none")
    fp16: ClassVar[Compressor] = Compressor("fp16", torch.float16)
    bf16: ClassVar[Compressor] = Compressor("bf16", torch.bfloat16)


def require_compressor(value: object, default: str = "none") -> Compressor:
    """Convert a ``compression`` argument to a Compressor, using ``default`` for None.

    Raises:
        TypeError: If the value is neither a Compressor nor a string.
        ConfigError: If the string is not a valid compression.
    """
    if value is None:
        value = default
    if isinstance(value, Compressor):
        return value
    if not isinstance(value, str):
        raise TypeError(
            f"compression={value!r:.300}: use Compression.none, Compression.fp16, "
            'Compression.bf16, or a string such as "int8" or "topk:0.01+ef"'
        )
    found = getattr(Compression, value, None) if value in CASTS else None
    if isinstance(found, Compressor):
        return found
    if value != AUTO:
        parse(value)
    return Compressor(value, None, value)


_CAST: Final = frozenset({torch.float32, torch.float64})
_CODED: Final = frozenset({torch.float32, torch.float64, torch.float16, torch.bfloat16})
