"""The handle and the result of a sum that consists of chunks."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradsum.errors import GradsumError
from gradsum.worker.interfaces import Result
from gradsum.worker.protocol.transfers import Outcome


class HandleGroup:
    """The handle of a sum that consists of chunks."""

    def __init__(self, name: str, handles: Sequence[Any]) -> None:
        self.name = name
        self.handles = handles

    def done(self) -> bool:
        """Return whether all chunks have completed or failed."""
        return all(handle.done() for handle in reversed(self.handles))

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until all chunks have completed. Raise the first error, or StallTimeout."""
        deadline = time.monotonic() + (timeout or 0.0)
        outcome: Outcome = self.handles[0].wait(timeout)
        for handle in self.handles[1:]:
            handle.wait(None if timeout is None else max(deadline - time.monotonic(), 0.0))
        return outcome

    def add_done_callback(self, call: Callable[[], None]) -> None:
        """Register a callback to run when the last chunk completes or fails."""
        ended, count = itertools.count(1), len(self.handles)

        def count_chunk() -> None:
            if next(ended) == count:
                call()

        for handle in self.handles:
            handle.add_done_callback(count_chunk)

    def set_timeout(self, seconds: float) -> None:
        """Replace ``stall_timeout`` for all chunks."""
        for handle in self.handles:
            handle.set_timeout(seconds)

    def finish(self, error: GradsumError | None) -> None:
        """Fail the chunks that have not completed."""
        for handle in self.handles:
            handle.finish(error)


class Chunks:
    """The result of a sum that consists of chunks. ``flat`` may be a copy of ``tensor``."""

    def __init__(self, tensor: torch.Tensor, flat: torch.Tensor, parts: Sequence[Result]) -> None:
        self._tensor, self._flat, self._parts = tensor, flat, parts

    def finish(self) -> torch.Tensor:
        for part in self._parts:
            part.finish()
        if self._flat.data_ptr() != self._tensor.data_ptr():
            with torch.inference_mode():
                self._tensor.data.copy_(self._flat.view(self._tensor.shape))
        return self._tensor


def flatten(tensor: torch.Tensor) -> torch.Tensor:
    """Return a flat alias of a tensor's values, or a copy if they are not contiguous."""
    return tensor.data.resolve_conj().resolve_neg().contiguous().view(-1)


def join_handles(name: str, handles: list[Any]) -> Any:
    """Return one handle for those of all chunks."""
    return handles[0] if len(handles) == 1 else HandleGroup(name, handles)
