"""Counts the bytes of the collectives that this process calls on gradsum's process groups."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

import torch

from gradsum.worker.compat.autograd import is_forward_ad_enabled, is_in_backward
from gradsum.worker.compat.tensors import get_sparse_values
from gradsum.worker.steps.gradient_scatters import is_reducing_parameter_gradients

MAX_SCALAR: Final = 8
"""The bytes up to which a collective is taken for a metric or a flag, not for gradients."""

_TRANSFERS: Final = {
    "broadcast": "broadcasts",
    **dict.fromkeys(("alltoall", "alltoall_base", "all_to_all_single"), "all-to-alls"),
    **dict.fromkeys(("send", "recv", "recv_anysource"), "sends"),
}


@dataclass(slots=True)
class Traffic:
    """Bytes of collectives. A call counts with its input or its output, whichever is larger.

    Attributes:
        forwarded: Of all calls that Gloo or NCCL has run.
        sealed: Of the calls on the general path, which replaces these two in a job with keys.
        carried: Of the all-gathers and reduce-scatters that the exchange has carried.
        all_reduced: Of all-reduces, on any path. This and the following leave out scalars.
        exchanged: Of all other calls.
        scattered: The elements, not bytes, of the reductions with which FSDP and ZeRO give each
            rank a part of the gradients' sum.
        undecided: The elements of such reductions outside of a backward pass. They are gradients if
            an optimizer step follows. Activations are followed by a backward pass with collectives.
        inspects_scatters: Whether these two are counted.
        transfers: Of the broadcasts, all-to-alls and sends between machines in this step.
        on_call: Called before each collective.
    """

    forwarded: int = 0
    sealed: int = 0
    carried: int = 0
    all_reduced: int = 0
    exchanged: int = 0
    scattered: int = 0
    undecided: int = 0
    inspects_scatters: bool = False
    on_call: Callable[[], None] | None = None
    transfers: Counter[str] = field(default_factory=Counter)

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
        if nbytes <= MAX_SCALAR:
            return
        self.exchanged += nbytes
        if self.inspects_scatters:
            self._count_scatter(max(map(_count_floats, arguments)) if "reduce" in name else 0)

    def count_transfer(
        self, name: str, arguments: Sequence[object], remote: Collection[int]
    ) -> None:
        """Count a call if it is a transfer with ``remote``, its group's ranks on other machines."""
        if not remote or name not in _TRANSFERS:
            return
        if name in ("send", "recv"):
            peer = next((each for each in arguments if isinstance(each, int)), None)
            if peer not in remote:
                return
        self.transfers[_TRANSFERS[name]] += max(map(_count_bytes, arguments), default=0)

    def count_carried(self, nbytes: int) -> None:
        """Count a call that the exchange carries."""
        if self.on_call is not None:
            self.on_call()
        self.carried += nbytes
        self.exchanged += nbytes
        if is_in_backward():
            self.undecided = 0

    def _count_scatter(self, elements: int) -> None:
        if is_in_backward():
            self.undecided = 0
            if elements and is_reducing_parameter_gradients():
                self.scattered += elements
        elif is_forward_ad_enabled():  # else it is the forward pass of an autograd.Function
            self.undecided += elements

    def end_step(self) -> None:
        """Take the reductions since the last backward pass for gradients."""
        self.scattered += self.undecided
        self.undecided = 0


def _count_floats(value: object) -> int:
    """Count the elements that could be gradients."""
    if isinstance(value, torch.Tensor):
        is_float = value.is_floating_point() or value.is_complex()
        return value.numel() if is_float and not value.requires_grad else 0
    return sum(map(_count_floats, value)) if isinstance(value, list | tuple) else 0


def _count_bytes(value: object) -> int:
    if isinstance(value, torch.Tensor):
        stored = get_sparse_values(value) if value.is_sparse else value
        return stored.numel() * stored.element_size()
    return sum(map(_count_bytes, value)) if isinstance(value, list | tuple) else 0


traffic: Final = Traffic()
