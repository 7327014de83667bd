"""Finds the tensors that share memory with a tensor."""

from __future__ import annotations

import gc
import weakref
from collections import defaultdict
from typing import Final

from torch import Tensor

from gradsum.worker.compat.tensors import (
    count_storage_users,
    get_storage_id,
    get_view_base,
    has_storage,
)

_by_storage: Final[dict[int, list[weakref.ref[Tensor]]]] = defaultdict(list)


def find_aliases(tensor: Tensor, kinds: tuple[type, ...]) -> list[Tensor]:
    """Return the tensors that overlap ``tensor``, such as the parameter that it was detached from.

    Tensors do not know their aliases, but each refers to its class, one of ``kinds``. One search
    of the heap serves all tensors of a model.
    """
    storage = tensor.untyped_storage()
    key = get_storage_id(storage)
    if count_storage_users(key) <= 2:  # these two objects
        return [tensor]

    def look_up() -> list[Tensor]:
        alive = (reference() for reference in _by_storage.pop(key, ()))
        others = (each for each in alive if each is not None and each is not tensor)
        return [each for each in others if get_storage_id(each.untyped_storage()) == key]

    if not (found := look_up()):
        _by_storage.clear()
        for each in gc.get_referrers(*kinds):
            if type(each) in kinds and has_storage(each):
                _by_storage[get_storage_id(each.untyped_storage())].append(weakref.ref(each))
        found = look_up()
    base = get_view_base(tensor)  # torch 2.4 hides it from the garbage collector
    if base is not None and type(base) in kinds and all(base is not each for each in found):
        if get_storage_id(base.untyped_storage()) == key:
            found.append(base)
    start, stop = _locate(tensor)
    return [tensor, *(t for t in found if _locate(t)[0] < stop and start < _locate(t)[1])]


def _locate(tensor: Tensor) -> tuple[int, int]:
    """Return the range of bytes that a tensor spans in its storage."""
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    start, size = int(tensor.storage_offset()), tensor.element_size()
    return start * size, (start + 1 + sum((count - 1) * step for count, step in steps)) * size
