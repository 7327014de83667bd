"""Finds gradients of ``training_step`` that did not come through ``Accelerator.backward``.

Only that method rescales a loss for the missing nodes, and zeroes that of a filler batch. Callbacks
need neither, since they run equally often on any number of nodes.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch.utils.hooks import RemovableHandle

from gradsum.errors import GradsumError, StrictError, UsageError
from gradsum.strict import fail_job
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import protect_hook
from gradsum.worker.compat.fsdp import get_local_shard

_REMEDY: Final = "call self.accelerator.backward(loss) for every loss, instead of loss.backward()"


class BackwardCheck:
    """Observes where the gradients of a model's parameters come from."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._names: dict[torch.Tensor, str] = {}
        self._hooks: dict[torch.Tensor, RemovableHandle] = {}
        self._bypassed: set[torch.Tensor] = set()  # parameters that another backward pass reached
        self._assigned: set[torch.Tensor] = set()  # those whose gradient the script has set
        self._empty: list[torch.Tensor] = []  # those without any, inside of training_step
        self._is_in_backward = False
        self._is_in_batch = False
        self._has_used_accelerator = False  # in this step

    def wrap_backward(self, backward: Callable[..., Any]) -> Callable[..., Any]:
        """Return the replacement for an Accelerator's ``backward``."""

        @functools.wraps(backward)
        def observed(*args: Any, **kwargs: Any) -> Any:
            self._update_foreign()
            self._has_used_accelerator = True
            before = self._is_in_backward
            self._is_in_backward = True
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
            self._names = {}
            self._hooks = {}
            self._reset_step()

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
        """Raise an error if the optimizer is about to use a gradient that was not rescaled."""
        self._update_foreign()
        wrong = self._bypassed if self._has_used_accelerator else self._bypassed | self._assigned
        assigned = self._assigned
        self._reset_step()
        if wrong:
            raise self._fail(
                f"step {step} has gradients that did not come through accelerator.backward(), "
                f"such as that of {self._name_first(wrong)}. They are too large while nodes are "
                "missing, and may count a batch twice"
            )
        if assigned:  # which is right if the script has only put a gradient aside
            self._client.warn_of_result_once(
                "in step %d, training_step has assigned the gradient of %s. Unless that came from "
                "accelerator.backward(), it is wrong while nodes are missing: %s",
                *(step, self._name_first(assigned), _REMEDY),
            )

    def _fail(self, text: str) -> GradsumError:
        """End the whole job, since the other ranks have the gradient in their sums."""
        if self._client.session.alone:
            return UsageError(text, hint=_REMEDY)
        return fail_job(StrictError.CERTAIN_PREFIX + text, _REMEDY)

    def _name_first(self, parameters: set[torch.Tensor]) -> str:
        return next(name for parameter, name in self._names.items() if parameter in parameters)

    def _reset_step(self) -> None:
        self._bypassed = set()
        self._assigned = set()
        self._has_used_accelerator = False

    def _note(self, parameter: torch.Tensor) -> None:
        if self._is_in_batch and not self._is_in_backward:
            self._bypassed.add(parameter)

    def _list_empty(self) -> None:
        if self._is_in_batch:
            self._empty = [parameter for parameter in self._hooks if parameter.grad is None]

    def _update_foreign(self) -> None:
        """Add the gradients that were assigned, and drop those that ``zero_grad`` has cleared."""
        assigned = {parameter for parameter in self._empty if parameter.grad is not None}
        self._assigned = set(filter(_has_gradient, self._assigned | assigned))
        self._bypassed = set(filter(_has_gradient, self._bypassed))


def _has_gradient(parameter: torch.Tensor) -> bool:
    gradient = parameter.grad
    return gradient is not None and (gradient.is_sparse or bool(get_local_shard(gradient).any()))
