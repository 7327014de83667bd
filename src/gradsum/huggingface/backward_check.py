"""Finds gradients that did not come through ``Accelerator.backward``.

Only that method rescales a loss for the missing nodes, and zeroes that of a filler batch.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import protect_hook
from gradsum.worker.compat.fsdp import get_local_shard


class BackwardCheck:
    """Observes where the gradients of a model's parameters come from."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._names: dict[torch.Tensor, str] = {}
        self._hooks: dict[torch.Tensor, RemovableHandle] = {}
        self._foreign: set[torch.Tensor] = set()  # parameters with a gradient from elsewhere
        self._empty: list[torch.Tensor] = []  # those without any, inside of training_step
        self._is_in_backward = self._is_in_batch = False

    def wrap_backward(self, backward: Callable[..., Any]) -> Callable[..., Any]:
        """Return the replacement for an Accelerator's ``backward``."""

        @functools.wraps(backward)
        def observed(*args: Any, **kwargs: Any) -> Any:
            self._update_foreign()
            before, self._is_in_backward = self._is_in_backward, True
            try:
                return backward(*args, **kwargs)
            finally:
                self._is_in_backward = before
                self._list_empty()

        return observed

    @contextmanager
    def watch_model(self, model: torch.nn.Module) -> Iterator[None]:
        """Observe the steps of ``model`` inside the block. With FSDP, it must be sharded now."""
        self._names = {parameter: name for name, parameter in model.named_parameters()}
        try:
            yield
        finally:
            for hook in self._hooks.values():
                hook.remove()
            self._names, self._hooks, self._foreign = {}, {}, set()

    @contextmanager
    def watch_batches(self) -> Iterator[None]:
        """Enclose calls of ``training_step``, which may also assign gradients."""
        for parameter in self._names:  # a callback may have unfrozen some
            if parameter.requires_grad and parameter not in self._hooks:
                hook = parameter.register_post_accumulate_grad_hook(self._note)
                self._hooks[parameter] = protect_hook(hook)
        self._is_in_batch = True
        self._list_empty()
        try:
            yield
            self._update_foreign()
        finally:
            self._is_in_batch, self._empty = False, []

    def check_step(self, step: int) -> None:
        """Warn if the optimizer is about to use a gradient from elsewhere."""
        self._update_foreign()
        foreign, self._foreign = self._foreign, set()
        if not foreign:
            return
        first = next(name for parameter, name in self._names.items() if parameter in foreign)
        self._client.warn_of_result_once(
            "step %d has gradients that did not come through accelerator.backward(), such as that "
            "of %s. They are too large while nodes are missing, and may count a batch twice: call "
            "self.accelerator.backward(loss) for every loss, instead of loss.backward()",
            step,
            first,
        )

    def _note(self, parameter: torch.Tensor) -> None:
        if not self._is_in_backward:
            self._foreign.add(parameter)

    def _list_empty(self) -> None:
        if self._is_in_batch:
            self._empty = [parameter for parameter in self._hooks if parameter.grad is None]

    def _update_foreign(self) -> None:
        """Add the gradients that were assigned, and drop those that ``zero_grad`` has cleared."""
        assigned = {parameter for parameter in self._empty if parameter.grad is not None}
        self._foreign = set(filter(_has_gradient, self._foreign | assigned))


def _has_gradient(parameter: torch.Tensor) -> bool:
    gradient = parameter.grad
    return gradient is not None and (gradient.is_sparse or bool(get_local_shard(gradient).any()))
