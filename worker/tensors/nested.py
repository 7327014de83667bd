"""Finds the tensors among the arguments of a call."""

from __future__ import annotations

from torch import Tensor


def list_tensors(value: object) -> list[Tensor]:
    """Return the tensors in nested dicts, lists and tuples, and in their subclasses."""
    if isinstance(value, Tensor):
        return [value]
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in list_tensors(item)]
    return []
