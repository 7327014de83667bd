"""Counts the bytes of the collectives that this process calls on gradsum's process groups."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import torch

from gradsum.worker.compat.tensors import get_sparse_values
from gradsum.worker.tensors.nested import list_tensors

MAX_SCALAR: Final = 8
"""The bytes up to which a collective is taken for a metric or a flag, not for gradients."""


@dataclass(slots=True)
class Traffic:
    """Bytes of collectives. A call counts with its input or its output, whichever is larger.

    Attributes:
        forwarded: Of all calls that Gloo or NCCL has run.
        sealed: Of the calls on the general path, which replaces these two in a job with keys.
        carried: Of the all-gathers and reduce-scatters that the exchange has carried.
        all_reduced: Of all-reduces, on any path. This and the following leave out scalars.
        exchanged: Of all other calls.
        on_call: Called before each collective.
    """

    forwarded: int = 0
    sealed: int = 0
    carried: int = 0
    all_reduced: int = 0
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

    def count_sealed_sum(self, tensors: list[torch.Tensor]) -> None:
        """Record that the general path runs an all-reduce that has been counted."""
        self.count_served(tensors)
        self.sealed += _count_bytes(tensors)

    def count_forwarded(
        self, name: str, arguments: Sequence[object], *, is_sealed: bool = False
    ) -> None:
        """Count a call of the group's method ``name`` on Gloo, on NCCL or on the general path."""
        if name == "allreduce":
            return
        if self.on_call is not None:
            self.on_call()
        nbytes = max(map(_count_bytes, arguments), default=0)
        if is_sealed:
            self.sealed += nbytes
        else:
            self.forwarded += nbytes
        if nbytes > MAX_SCALAR:
            self.exchanged += nbytes

    def count_carried(self, nbytes: int) -> None:
        """Count a call that the exchange carries."""
        if self.on_call is not None:
            self.on_call()
        self.carried += nbytes
        self.exchanged += nbytes


def _count_bytes(value: object) -> int:
    nbytes = 0
    for tensor in list_tensors(value):
        stored = get_sparse_values(tensor) if tensor.is_sparse else tensor
        nbytes += stored.numel() * stored.itemsize
    return nbytes


traffic: Final = Traffic()
