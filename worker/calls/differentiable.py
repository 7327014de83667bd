"""Connects the results of collective calls to autograd.

The backward pass of a collective is a collective too, so all ranks must run it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import torch

Function: TypeAlias = Callable[[list[torch.Tensor]], Sequence[torch.Tensor]]


class _Collective(torch.autograd.Function):
    """A collective, defined by a forward and a backward function."""

    @staticmethod
    def forward(ctx: Any, forward: Function, backward: Function, *tensors: torch.Tensor) -> Any:
        ctx.backward_fn = backward
        ctx.positions = [i for i, tensor in enumerate(tensors) if _has_gradient(tensor)]
        # Autograd does not allow in-place changes of views that a Function returns.
        results = forward([tensor.detach() for tensor in tensors])
        return tuple(each.clone() if each._is_view() else each for each in results)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> Any:
        # Gradients may be expanded, or share their memory with each other.
        given = [grads[i].clone() if grads[i].is_sparse else _copy(grads[i]) for i in ctx.positions]
        found = dict(zip(ctx.positions, ctx.backward_fn(given), strict=True))
        return None, None, *(found.get(i) for i in range(len(grads)))


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.clone(memory_format=torch.contiguous_format)


def _has_gradient(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def needs_gradient(tensors: Any) -> bool:
    """Return whether autograd records operations on a tensor, or on any tensor of a list."""
    if isinstance(tensors, list | tuple):
        return any(map(needs_gradient, tensors))
    return getattr(tensors, "requires_grad", False) and torch.is_grad_enabled()


def with_gradient(values: Sequence[Any], tensors: Sequence[torch.Tensor]) -> list[Any]:
    """Return the values that belong to those of ``tensors`` whose dtype can have a gradient."""
    return [value for value, t in zip(values, tensors, strict=True) if _has_gradient(t)]


def apply(
    tensors: Sequence[torch.Tensor], forward: Function, backward: Function
) -> list[torch.Tensor]:
    """Return ``forward(tensors)``, one result for each tensor, and record it in autograd.

    ``backward`` maps the gradients of the floating-point and complex results to those of their
    inputs.
    """
    if needs_gradient(list(tensors)):
        record: Any = _Collective.apply
        return list(record(forward, backward, *tensors))
    return list(forward(list(tensors)))


class Reduced(torch.Tensor):
    """A result that requires grad, but is converted, copied and saved like a detached tensor.

    Programs pass a loss to ``push_pull`` only to log the mean. Operations return plain tensors.
    """

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    def numpy(self, *, force: bool = False) -> Any:
        return self.detach().numpy(force=force)

    def cpu(self, *args: Any, **kwargs: Any) -> torch.Tensor:
        return convertible(super().cpu(*args, **kwargs))

    def __format__(self, format_spec: str) -> str:
        return format(self.detach(), format_spec)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        return self.detach().clone()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.detach().__reduce_ex__(protocol)


def convertible(tensor: torch.Tensor) -> torch.Tensor:
    """Return a dense tensor that requires grad as a ``Reduced``, and any other unchanged."""
    plain = type(tensor) is torch.Tensor and tensor.requires_grad and not tensor.is_sparse
    return tensor.as_subclass(Reduced) if plain else tensor
