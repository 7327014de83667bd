"""The table that the ranks gather in each forward pass of sharded experts, with a row for each."""

from __future__ import annotations

from typing import Final, NamedTuple

import torch

DTYPES: Final = (torch.float32, torch.bfloat16, torch.float16, torch.float64)


class Call(NamedTuple):
    """The properties of a forward pass that must be equal on all ranks."""

    width: int
    top_k: int
    dtype: int
    weights_dtype: int
    grad_enabled: int
    adapters: int

    def __str__(self) -> str:
        return (
            f"{DTYPES[self.dtype]} tokens of width {self.width}, "
            f"top-{self.top_k} {DTYPES[self.weights_dtype]} weights "
            f"and gradients {'enabled' if self.grad_enabled else 'disabled'}"
            + (f", with the adapters of checksum {self.adapters:x}" if self.adapters else "")
        )


class Row(NamedTuple):
    """One rank's part in a forward pass.

    Attributes:
        number: Counts the rank's passes, which distinguishes the backward passes of two batches.
        inputs_need_grad: Whether its tokens or their weights require a gradient.
        is_trainable: Whether its experts do.
        wanted: For each other member of the group, the number of tokens with one of its experts.
        crossing: For each member, the number of tokens that it receives for its whole machine.
            It is empty unless tokens are sent by machine.
        assigned: For each expert, the number of its tokens.
    """

    call: Call
    number: int
    inputs_need_grad: bool
    is_trainable: bool
    wanted: list[int]
    crossing: list[int]
    assigned: list[int]

    def encode(self) -> list[int]:
        """Return the row as integers."""
        flags = int(self.inputs_need_grad), int(self.is_trainable)
        return [*self.call, self.number, *flags, *self.wanted, *self.crossing, *self.assigned]

    def decode_other(self, values: list[int]) -> Row:
        """Return another rank's row for the same layer."""
        number, inputs_need_grad, is_trainable, *counts = values[len(Call._fields) :]
        size = len(self.wanted)
        first_expert = size + len(self.crossing)
        return Row(
            decode_call(values),
            number,
            bool(inputs_need_grad),
            bool(is_trainable),
            wanted=counts[:size],
            crossing=counts[size:first_expert],
            assigned=counts[first_expert:],
        )

    def remove_tokens(self) -> Row:
        """Return the row of a rank that takes part in the same pass without tokens."""
        return self._replace(
            wanted=[0] * len(self.wanted),
            crossing=[0] * len(self.crossing),
            assigned=[0] * len(self.assigned),
        )


def decode_call(values: list[int]) -> Call:
    """Return the call of an encoded row."""
    return Call(*values[: len(Call._fields)])
