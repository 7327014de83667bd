"""Finds the tensors among the arguments of a call."""

from __future__ import annotations

from torch import Tensor


def list_tensors(value: object) -> list[Tensor]:
    """Return the tensors in nested dicts, lists and tuples, and in their subclasses."""
    if isinstance(value, Tensor):
        return [value]
    if isinstance(value, dict):
        value = list(value.values())
    elif not isinstance(value, (list, tuple)):
        return []
    tensors = []
    for item in value:
        if type(item) is Tensor:  # most are, and this saves a call
            tensors.append(item)
        else:
            tensors += list_tensors(item)
    return tensors
