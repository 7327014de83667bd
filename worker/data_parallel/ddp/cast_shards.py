"""Repeats FSDP2's cast of a sum that has arrived late.

With a ``reduce_dtype`` other than that of its shards, FSDP casts an all-reduce's buffer at once,
and stores views of the result as gradients. For that moment its tensor points to zeros, since the
sum is using its memory. The same division and cast later write the sum into the gradients.
"""

from __future__ import annotations

import torch

from gradsum.worker.compat.stack import Conversion
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.protocol.rounds import Ready
from gradsum.worker.tensors.lanes import lanes_of


def is_unchanged_cast(shard: torch.Tensor, buffer: torch.Tensor, dtype: torch.dtype) -> bool:
    """Return whether ``shard`` is a view of an unmodified tensor like ``buffer.to(dtype)``."""
    if shard.device != buffer.device or shard.dtype != dtype or get_version(shard):
        return False
    return shard.untyped_storage().nbytes() == buffer.numel() * dtype.itemsize


class LateCast:
    """Gives FSDP zeros in place of ``buffer``, whose sum must have been started on an alias.

    Attributes:
        target: The flat tensor behind the gradients, once FSDP has stored one of them.
    """

    def __init__(self, buffer: torch.Tensor, conversion: Conversion) -> None:
        self.target: torch.Tensor | None = None
        self._buffer, self._sum = buffer, buffer.data
        self._divisor = conversion.divisor
        self._lanes = lanes_of(buffer.device)
        self._stored: Ready | None = None
        buffer.data = torch.zeros_like(buffer)

    def adopt_shard(self, shard: torch.Tensor) -> None:
        """Find the target from a gradient, and free the zeros. Call it on FSDP's stream."""
        if self.target is None:
            self.target = shard.data.as_strided(self._sum.shape, (1,), 0)
            self._stored = None if self._lanes is None else self._lanes.record_event()
            self._buffer.data = self._sum

    def write_gradients(self) -> None:
        """Divide and cast the sum on the current stream, which has waited for it."""
        if self.target is None:
            return
        if self._lanes is not None and self._stored is not None:
            for tensor in self.target, self._sum:
                self._lanes.wait_event(self._stored, tensor)
        with torch.inference_mode():
            if self._divisor != 1:
                self._sum.div_(self._divisor)
            self.target.copy_(self._sum)
