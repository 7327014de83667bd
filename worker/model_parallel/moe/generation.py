"""Lets the ranks of a sharded model generate sequences of different lengths.

A rank whose ``generate`` has finished keeps running its experts on the tokens of the others, until
all have finished. It learns which layer is next from the token counts that every dispatch gathers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from gradsum.errors import MismatchError
from gradsum.worker.compat import patches
from gradsum.worker.model_parallel.moe.adapters import list_wrappers
from gradsum.worker.model_parallel.moe.dispatch import create_empty_inputs
from gradsum.worker.model_parallel.moe.placement import GENERATION, find_sharded
from gradsum.worker.model_parallel.moe.routing_table import DTYPES

_WHAT = "generate() of a model with sharded experts"


def patch_generate() -> None:
    """Adapt the ``generate`` of transformers. Other models are not affected."""
    patches.GENERATE.install(_generate)
    patches.GENERATE_BATCH.install(_generate)


def _generate(original: Callable[..., Any], model: Any, /, *args: Any, **kwargs: Any) -> Any:
    layers = find_sharded(model) if isinstance(model, nn.Module) else {}
    if not layers or GENERATION in vars(model):
        return original(model, *args, **kwargs)
    generation, modules = _Generation(model, layers), list(model.modules())
    for module in modules:
        vars(module)[GENERATION] = generation
    try:
        result = original(model, *args, **kwargs)
        generation.serve_other_ranks()
    finally:
        for module in modules:
            vars(module).pop(GENERATION, None)
    return result


class _Generation:
    """One call of ``generate``. Its messages start with the layer and the dtype of autocast."""

    def __init__(self, model: Any, layers: dict[str, Any]) -> None:
        self._model, self._names, self._layers = model, list(layers), list(layers.values())
        self._group = self._layers[0].sharding.group
        self._received: list[list[int]] = []

    def gather_rows(self, experts: nn.Module, row: list[int], device: str) -> list[list[int]]:
        """Return every rank's row for a dispatch. That of a finished rank is empty."""
        layer = self._layers.index(experts)
        is_cast = torch.is_autocast_enabled(device)
        dtype = DTYPES.index(torch.get_autocast_dtype(device)) if is_cast else -1
        table = self._received or self._group.all_gather_ints([layer, dtype, *row], _WHAT)
        for rank, other in zip(self._group.ranks, table, strict=True):
            if other and other[0] != layer:
                raise MismatchError(
                    f"generate() has reached {self._names[layer]!r}, but another layer on rank "
                    f"{rank}",
                    hint="use the same model, adapters and kinds of input on all ranks",
                )
        return [message[2:] for message in table]

    def serve_other_ranks(self) -> None:
        """Run this rank's experts until all ranks of its replica have finished."""
        while any(table := self._group.all_gather_ints([], _WHAT)):
            self._received = table
            layer, dtype, *row = next(filter(None, table))
            experts = self._layers[layer]
            outermost = [experts, *list_wrappers(self._model, self._names[layer])][-1]
            device = next(experts.parameters(), self._model).device
            cast = DTYPES[dtype] if dtype >= 0 else None
            with torch.no_grad(), torch.autocast(device.type, cast, enabled=dtype >= 0):
                outermost(*create_empty_inputs(row, device))
