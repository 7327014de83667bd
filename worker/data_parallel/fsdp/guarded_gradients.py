"""Makes the first use of a gradient shard wait for its sum.

A script can run code at any point of a backward pass, also from hooks on activations, which cannot
be listed. But the values of a DTensor are reached only through its attributes, even from C++. A
guarded DTensor has a subclass that intercepts those, and gets its own class back at the first one.
An alias that the script has taken earlier would bypass that.
"""

from __future__ import annotations

import functools
import sys
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final

import torch

from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import LOCAL_SHARD, get_local_shard
from gradsum.worker.compat.tensors import (
    count_storage_users,
    count_tensor_users,
    get_storage_id,
    get_view_base,
)

_GUARD: Final = "_gradsum_guard"
_PROBES: Final = ("__torch_function__", "__torch_dispatch__")
"""Attributes whose errors torch does not pass on."""


def guard_gradient(gradient: torch.Tensor, wait: Callable[[], object]) -> None:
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


def is_guarded(gradient: torch.Tensor) -> bool:
    """Return whether the next use of a gradient waits for its sum."""
    return _GUARD in _get_attributes(gradient)


def peek_shard(gradient: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a gradient, without waiting for its sum if it is guarded."""
    try:
        shard: torch.Tensor = object.__getattribute__(gradient, LOCAL_SHARD)
    except AttributeError:  # it is no DTensor
        return gradient
    return shard


def has_aliases(gradients: list[torch.Tensor]) -> bool:
    """Return whether anything but these DTensors refers to their shards, or to that memory."""
    own: defaultdict[int, set[int]] = defaultdict(set)  # the IDs of tensors by storage
    shards = [get_local_shard(gradient) for gradient in gradients]
    # The counts depend on the versions of Python and torch, so they are compared with those of a
    # new view. This list holds it once, as a DTensor holds its shard.
    owner = [torch.empty(1, device="meta")[:]]
    shards.append(owner[0])
    *counts, unshared = [(sys.getrefcount(it), count_tensor_users(it)) for it in shards]
    if any(count != unshared for count in counts):
        return True
    bases = {id(base): base for base in map(get_view_base, shards) if base is not None}
    if len(set(map(sys.getrefcount, bases.values()))) > 1:
        return True
    storages = {}
    for tensor in (*shards, *bases.values()):
        key = get_storage_id(tensor.untyped_storage())
        storages[key] = tensor.untyped_storage()  # this object is a user too
        own[key].add(id(tensor))
    if len(set(map(sys.getrefcount, storages.values()))) > 1:
        return True
    return any(count_storage_users(key) > len(tensors) + 1 for key, tensors in own.items())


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
