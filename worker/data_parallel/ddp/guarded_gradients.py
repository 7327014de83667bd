"""Makes the first use of a gradient shard wait for its sum.

A script can run code at any point of a backward pass, also from hooks on activations, which cannot
be listed. But the values of a DTensor are reached only through its attributes, even from C++. A
guarded DTensor has a subclass that intercepts those, and gets its own class back at the first one.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Final

import torch

from gradsum.worker.compat.dynamo import untraced

_GUARD: Final = "_gradsum_guard"
_PROBES: Final = ("__torch_function__", "__torch_dispatch__")
"""Attributes whose errors torch does not pass on."""


def guard_gradient(gradient: torch.Tensor, wait: Callable[[], None]) -> None:
    """Call ``wait`` before a DTensor is used. If it raises, the next use calls it again."""
    remove_guard(gradient)
    kind: type = type(gradient)
    vars(gradient)[_GUARD] = kind, wait
    gradient.__class__ = _derive_guarded_class(kind)


def remove_guard(gradient: torch.Tensor) -> None:
    """Give a gradient its own class back, if it is guarded."""
    attributes = _get_attributes(gradient)
    if (guard := attributes.get(_GUARD)) is not None:
        gradient.__class__ = guard[0]
        attributes.pop(_GUARD, None)


def _get_attributes(gradient: torch.Tensor) -> dict[str, Any]:
    attributes: dict[str, Any] = object.__getattribute__(gradient, "__dict__")
    return attributes


@untraced
def _wait_and_get(gradient: torch.Tensor, name: str) -> Any:
    if (guard := _get_attributes(gradient).get(_GUARD)) is not None:  # unless a thread was first
        try:
            guard[1]()
        except Exception:
            if name not in _PROBES:
                raise
            return object.__getattribute__(gradient, name)  # the next attribute raises
        remove_guard(gradient)
    return getattr(gradient, name)


@functools.cache
def _derive_guarded_class(kind: type) -> type:
    return type(kind.__name__, (kind,), {"__slots__": (), "__getattribute__": _wait_and_get})
