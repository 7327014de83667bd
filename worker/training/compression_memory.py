"""What error feedback and momentum remember, as a part of an optimizer's ``state_dict``.

It belongs to one rank: another rank that loads the file starts without.
"""

from __future__ import annotations

from typing import Any

import torch

from gradsum.worker.tensors.coder import SAVED, Memory
from gradsum.worker.training.gradients import Gradients


def saved(state: dict[str, Any], gradients: Gradients) -> dict[str, Any]:
    """A state_dict with what is remembered, if there is anything."""
    held = {
        name: {
            part: torch.from_numpy(kept).clone()
            for part, kept in coder.memory._asdict().items()
            if kept is not None
        }
        for name, coder in gradients.coders()
        if any(kept is not None for kept in coder.memory)
    }
    return state | {SAVED: {"rank": gradients.rank, "tensors": held}} if held else state


def load(state: dict[str, Any], gradients: Gradients) -> None:
    """Continue with what this rank has saved."""
    found = state.get(SAVED, {})
    held = found.get("tensors", {}) if found.get("rank") == gradients.rank else {}
    gradients.remember_coding(
        {
            name: Memory(**{part: kept.cpu().numpy().copy() for part, kept in parts.items()})
            for name, parts in held.items()
        }
    )
