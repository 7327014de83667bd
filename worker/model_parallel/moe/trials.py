"""Runs a model's code on small inputs, without an effect on the training."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch


@contextlib.contextmanager
def isolate_trial() -> Iterator[torch.Generator]:
    """Compute on the CPU in full precision, and yield a generator that is equal on all ranks.

    The state of the CPU's default generator is restored afterwards.
    """
    with (
        torch.random.fork_rng(devices=[]),
        torch.device("cpu"),
        torch.inference_mode(False),
        torch.autocast("cpu", enabled=False),
    ):
        yield torch.Generator().manual_seed(0)
