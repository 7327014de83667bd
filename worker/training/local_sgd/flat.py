"""Flat: parameters of one dtype and device as one flat tensor."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import torch

Tensors: TypeAlias = Sequence[torch.Tensor]


class Flat:
    """Reads and writes the parameters together."""

    def __init__(self, parameters: Tensors) -> None:
        self.parameters = list(parameters)
        self._sizes = [parameter.numel() for parameter in parameters]

    def read(self) -> torch.Tensor:
        """A copy of all values."""
        return torch.cat([parameter.detach().reshape(-1) for parameter in self.parameters])

    def write(self, values: torch.Tensor) -> None:
        """Overwrite the parameters."""
        with torch.no_grad():
            torch._foreach_copy_(self.parameters, self.cut(values))

    def cut(self, values: torch.Tensor) -> list[torch.Tensor]:
        """Views of a flat tensor with the parameters' shapes."""
        pieces = values.split(self._sizes)
        return [
            piece.view(parameter.shape)
            for piece, parameter in zip(pieces, self.parameters, strict=True)
        ]
