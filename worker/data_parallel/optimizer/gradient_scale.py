"""Applies the scale of a split parameter to each of its local gradients exactly once.

``.grad`` accumulates local gradients, and is scaled in place just before it is averaged over the
holders. If a later backward pass adds to a scaled gradient, only the addend is scaled. Averaging
again is harmless, since it does not change what is equal on all holders.
"""

from __future__ import annotations

import weakref
from functools import partial
from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.worker.compat.autograd import protect_hook, will_accumulate
from gradsum.worker.compat.dynamo import untraced


class GradientScale:
    """Tracks whether a parameter's gradient is scaled. All of its optimizers share one instance.

    Attributes:
        stepped: Whether a step has used the gradient, so that a manual write starts a new one.
    """

    def __init__(self, parameter: torch.Tensor) -> None:
        self._parameter = parameter
        self._factor = 1.0
        self._scaled: weakref.ref[torch.Tensor] | None = None
        self._hook: Any = None
        self.stepped = False

    @classmethod
    def for_parameter(cls, parameter: torch.Tensor, factor: float) -> GradientScale:
        """Return the parameter's instance, which multiplies by ``factor`` from now on."""
        scale = _scales.setdefault(id(parameter), cls(parameter))
        scale._factor = factor
        return scale

    def register_hook(self) -> None:
        """Hook the parameter last, since the hooks of its optimizers may call ``apply``."""
        self.remove_hook()
        parameter: Any = self._parameter
        hook = partial(_scale_addend, weakref.ref(self))
        self._hook = protect_hook(parameter.register_hook(hook))

    def remove_hook(self) -> None:
        """Stop scaling what autograd adds to a scaled gradient."""
        if self._hook is not None:
            self._hook.remove()

    def apply(self, grad: torch.Tensor, name: str) -> None:
        """Scale ``grad``, the parameter's gradient, in place unless it is scaled already."""
        if self._factor == 1:
            return
        if self._scaled is None or self.stepped:
            grad.detach().mul_(self._factor)
        elif self._scaled() is not grad:
            raise UsageError(
                f"the gradient of the split parameter {name!r} was replaced between two "
                "synchronizations, so it is unknown whether it is local or averaged",
                tensor=name,
                hint="edit averaged gradients in place; call optimizer.zero_grad() before "
                "assigning local ones",
            )
        self.stepped = False
        self.mark_scaled()

    def mark_scaled(self) -> None:
        """Record that the current gradient, if there is one, includes the scale."""
        grad = self._parameter.grad
        self._scaled = None if grad is None else weakref.ref(grad)

    def mark_local(self) -> None:
        """Record that the gradient does not include the scale."""
        self._scaled = None

    def mark_accumulated(self) -> None:
        """Follow a scaled gradient that autograd has replaced by an out-of-place sum."""
        if self._scaled is not None:
            self.mark_scaled()

    def scale_addend(self, addend: torch.Tensor | None) -> torch.Tensor | None:
        """Return the scaled addend if autograd is about to add it to a scaled gradient."""
        if self._scaled is None or self._factor == 1:
            return None
        grad = self._parameter.grad
        if grad is None or (self.stepped and self._scaled() is not grad):
            self.mark_local()
        elif will_accumulate(self._parameter):
            self.stepped = False
            return None if addend is None else addend * self._factor
        return None


_scales: weakref.WeakValueDictionary[int, GradientScale] = weakref.WeakValueDictionary()


@untraced
def _scale_addend(owner: weakref.ref[GradientScale], addend: torch.Tensor) -> torch.Tensor | None:
    scale = owner()
    return None if scale is None else scale.scale_addend(addend)
