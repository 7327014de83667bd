"""The optimizer hook by which ``--compare`` and ``--verify`` follow the steps of a script."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from gradsum.worker.compat.dynamo import untraced

Listener = Callable[[Optimizer], None]


class StepHook:
    """Calls listeners after each step of any optimizer. They never see a compiled step."""

    def __init__(self) -> None:
        self._listeners: list[Listener] = []
        self._handle: RemovableHandle | None = None

    def add_listener(self, listener: Listener) -> None:
        """Call ``listener(optimizer)`` after each step."""
        self._listeners.append(listener)
        if self._handle is None:
            self._handle = register_optimizer_step_post_hook(self._after_step)

    def remove_listener(self, listener: Listener) -> None:
        """Stop calling a listener, if it is still called. The last one takes the hook with it."""
        self._listeners = [each for each in self._listeners if each != listener]
        if not self._listeners and self._handle is not None:
            self._handle.remove()
            self._handle = None

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if not torch.compiler.is_dynamo_compiling():
            self._call_listeners(optimizer)

    @untraced
    def _call_listeners(self, optimizer: Optimizer) -> None:
        for listener in self._listeners:
            listener(optimizer)


step_hook = StepHook()
