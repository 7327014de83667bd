"""Keeps a stream of a GPU busy, for which torch has no public function."""

from __future__ import annotations

from typing import Any, Final

import torch

_CYCLES_PER_SECOND: Final = 1.5e9


def delay_stream(seconds: float) -> None:
    """Make the current CUDA stream do nothing for about so long. The host does not wait."""
    cuda: Any = torch.cuda
    cuda._sleep(int(seconds * _CYCLES_PER_SECOND))
