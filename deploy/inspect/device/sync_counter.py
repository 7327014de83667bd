"""Counts how often the host waits for a device."""

from __future__ import annotations

import threading
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

import torch

from gradsum.worker.tensors import accelerators

_WARNING: Final = "called a synchronizing"


class SyncCounter:
    """Counts the warnings of torch's sync debug mode, and the explicit waits that it ignores.

    Attributes:
        is_supported: Whether torch has that mode for the device.
    """

    def __init__(self, device: torch.device) -> None:
        self._module = accelerators.get_module(device.type)
        self.is_supported = hasattr(self._module, "set_sync_debug_mode")
        self.total = 0

    @contextmanager
    def count(self) -> Iterator[None]:
        """Add the synchronizations of a block to ``total``."""
        if not self.is_supported:
            yield
            return
        with warnings.catch_warnings(record=True) as caught, ExitStack() as stack:
            warnings.simplefilter("always")
            for owner in (self._module, self._module.Event):
                with suppress(TypeError):  # a class of an extension cannot be changed
                    stack.enter_context(self._count_calls(owner))
            self._module.set_sync_debug_mode("warn")
            stack.callback(self._module.set_sync_debug_mode, "default")
            yield
        self.total += sum(_WARNING in str(each.message) for each in caught)

    @contextmanager
    def _count_calls(self, owner: Any) -> Iterator[None]:
        original = owner.synchronize

        def synchronize(*args: Any, **kwargs: Any) -> Any:
            # A wait on one of gradsum's own threads does not delay the training thread.
            self.total += not threading.current_thread().name.startswith("gradsum-")
            return original(*args, **kwargs)

        owner.synchronize = synchronize
        try:
            yield
        finally:
            owner.synchronize = original
