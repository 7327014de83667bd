"""Counts the bytes of the collectives that this process calls on gradsum's process groups."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

import torch

from gradsum.worker.compat.tensors import get_sparse_values

MAX_SCALAR: Final = 8
"""The bytes up to which a collective is taken for a metric or a flag, not for gradients."""


@dataclass(slots=True)
class Traffic:
    """Bytes of collectives. A call counts with its input or its output, whichever is larger.

    Attributes:
        forwarded: Of all calls that Gloo or NCCL has run.
        all_reduced: Of all-reduces, on any path. This and the following leave out scalars.
        scattered: Of the reductions with which FSDP and ZeRO give each rank a part of a sum.
        exchanged: Of all other calls.
        on_call: Called before each collective.
    """

    forwarded: int = 0
    all_reduced: int = 0
    scattered: int = 0
    exchanged: int = 0
    on_call: Callable[[], None] | None = None

    def count_all_reduce(self, tensors: list[torch.Tensor]) -> None:
        """Count an all-reduce before its path is chosen, as forwarded until ``count_served``."""
        if self.on_call is not None:
            self.on_call()
        nbytes = _count_bytes(tensors)
        self.forwarded += nbytes
        if nbytes > MAX_SCALAR:
            self.all_reduced += nbytes

    def count_served(self, tensors: list[torch.Tensor]) -> None:
        """Record that the service runs an all-reduce that has been counted."""
        self.forwarded -= _count_bytes(tensors)

    def count_forwarded(self, name: str, arguments: Iterable[object]) -> None:
        """Count a call of the process group's method ``name`` that Gloo or NCCL runs."""
        if name == "allreduce":
            return
        if self.on_call is not None:
            self.on_call()
        nbytes = max(map(_count_bytes, arguments), default=0)
        self.forwarded += nbytes
        if nbytes <= MAX_SCALAR:
            return
        if "reduce" in name and "coalesced" not in name:  # DTensor's activations are coalesced
            self.scattered += nbytes
        else:
            self.exchanged += nbytes


def _count_bytes(value: object) -> int:
    if isinstance(value, torch.Tensor):
        stored = get_sparse_values(value) if value.is_sparse else value
        return stored.numel() * stored.element_size()
    return sum(map(_count_bytes, value)) if isinstance(value, list | tuple) else 0


traffic: Final = Traffic()
