"""Saves, compares and restores the random generators that a forward pass may use."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch

from gradsum.worker.tensors import accelerators


class RandomState:
    """The present state of the generators of Python, torch and, unless ``numpy=False``, NumPy."""

    def __init__(self, device: torch.device, *, numpy: bool = True) -> None:
        self._device, self._python, self._host = device, random.getstate(), torch.get_rng_state()
        self._on_device = accelerators.get_rng_state(device)
        self._numpy = np.random.get_state(legacy=False) if numpy else None

    def has_changed(self) -> bool:
        """Return whether a random number has been drawn since this state was saved."""
        return self._describe() != RandomState(self._device, numpy=bool(self._numpy))._describe()

    def restore(self) -> None:
        """Reset the generators to this state."""
        random.setstate(self._python)
        torch.set_rng_state(self._host)
        if self._on_device is not None:
            accelerators.set_rng_state(self._on_device, self._device)
        if self._numpy is not None:
            np.random.set_state(self._numpy)

    def _describe(self) -> list[Any]:
        states = [state.tolist() for state in (self._host, self._on_device) if state is not None]
        return [*states, self._python, repr(self._numpy)]
