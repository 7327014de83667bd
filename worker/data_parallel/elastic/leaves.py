"""Splits nested values into their leaves, and gives each a short mark by which ranks compare it.

A mark reads only a sample of a large value, so that it costs little at every checkpoint.
"""

from __future__ import annotations

import hashlib
import re
from collections import deque
from itertools import islice
from typing import Any, Final

import numpy as np
import torch

from gradsum.worker.tensors.wire_bytes import wire_bytes

ABSENT: Final = object()
"""Stands for the leaf at a path that a value does not have."""

ARRAYS: Final = (torch.Tensor, np.ndarray)
CONTAINERS: Final = (dict, list, set, deque)

_NESTED: Final = (*ARRAYS, *CONTAINERS, tuple)
_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")
_MAX_ITEMS: Final = 1024
_MAX_ELEMENTS: Final = 1 << 14
_HUGE: Final = 1e9  # stands for infinity, or is a time


def list_leaves(path: str, value: Any, parents: tuple[int, ...] = ()) -> dict[str, Any]:
    """Return the leaves of a value by their paths. A sequence of scalars is one leaf."""
    if id(value) in parents:
        return {}
    if isinstance(value, dict):
        items = list(islice(value.items(), _MAX_ITEMS))
    elif isinstance(value, list | tuple) and any(isinstance(x, _NESTED) for x in _sample(value)):
        items = list(enumerate(value[:_MAX_ITEMS]))
    else:
        return {path: value} if _is_comparable(value) else {}
    leaves: dict[str, Any] = {}
    for key, item in items:
        leaves |= list_leaves(f"{path}[{key!r}]", item, (*parents, id(value)))
    return leaves


def mark_leaf(leaf: Any) -> bytes:
    """Return a hash that equal leaves have in all processes and on all devices."""
    if leaf is ABSENT:
        return b""
    if isinstance(leaf, ARRAYS) and _is_comparable(leaf):
        data = f"{leaf.dtype} {list(leaf.shape)}".encode() + _read_elements(leaf)
    elif isinstance(leaf, set | frozenset):
        data = b" ".join(sorted(map(_describe, leaf)))
    elif isinstance(leaf, list | tuple | deque):
        data = _describe((len(leaf), _sample(leaf)))
    else:
        data = _describe(leaf)
    return hashlib.blake2b(data, digest_size=8).digest()


def is_blank(leaf: Any) -> bool:
    """Return whether a leaf is what a counter, a sum or a best value usually starts as."""
    if isinstance(leaf, bool):
        return False
    if isinstance(leaf, float | np.floating) and not abs(float(leaf)) < _HUGE:
        return True
    if isinstance(leaf, int | float | np.number):
        return leaf in (0, -1)
    if isinstance(leaf, ARRAYS):
        return not any(_read_elements(leaf))
    return leaf is None or (isinstance(leaf, (*CONTAINERS, tuple, str)) and not leaf)


def is_float_array(leaf: Any) -> bool:
    """Return whether a leaf is a tensor or array of real or complex numbers."""
    if isinstance(leaf, torch.Tensor):
        return leaf.is_floating_point() or leaf.is_complex()
    return isinstance(leaf, np.ndarray) and leaf.dtype.kind in "fc"


def is_slice(leaf: Any) -> bool:
    """Return whether a tensor or array is a part of a larger one, or borrows its memory."""
    if isinstance(leaf, torch.Tensor):
        storage = leaf.untyped_storage()
        return storage.nbytes() > leaf.nbytes or not storage.resizable()
    base = leaf.base
    return is_slice(base) if isinstance(base, torch.Tensor) else np.size(base) > max(1, leaf.size)


def _is_comparable(value: Any) -> bool:
    if not isinstance(value, torch.Tensor):
        return not (isinstance(value, np.ndarray) and value.dtype.hasobject)
    if type(value) is not torch.Tensor or value.requires_grad:  # which counts as a weight
        return False
    if value.layout != torch.strided or value.is_nested or value.is_quantized or value.is_meta:
        return False
    return value.untyped_storage().nbytes() > 0  # FSDP frees that of a sharded weight


def _describe(value: Any) -> bytes:
    """Return the ``repr`` of a value without addresses, which differ between processes."""
    try:
        return _ADDRESS.sub("", repr(value)).encode(errors="replace")
    except Exception:  # a check must not fail the script
        return b""


def _sample(items: Any) -> list[Any]:
    return list(islice(items, 0, None, 1 + len(items) // _MAX_ITEMS))


def _read_elements(array: Any) -> bytes:
    while np.prod(array.shape) > _MAX_ELEMENTS:
        longest = int(np.argmax(array.shape))
        array = array[(*[slice(None)] * longest, slice(None, None, 2))]
    if isinstance(array, np.ndarray):
        return array.tobytes()
    copied = torch.empty(array.shape, dtype=array.dtype, device="cpu").copy_(array)
    return bytes(wire_bytes(copied))
