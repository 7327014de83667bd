"""Splits nested values into their leaves, and gives each a short mark by which jobs compare it."""

from __future__ import annotations

import argparse
import dataclasses
import enum
import hashlib
from collections import deque
from collections.abc import Iterator
from itertools import islice
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
import torch

from gradsum.worker.tensors.wire_bytes import wire_bytes

Keys = tuple[Any, ...]
"""The name of a part, and the keys that lead to one of its leaves."""

ARRAYS: Final = (torch.Tensor, np.ndarray)
SEQUENCES: Final = (list, tuple, set, frozenset, deque)

_SCALARS: Final = (type(None), int, float, str, bytes, np.generic, enum.Enum, PurePath)
_MAX_ITEMS: Final = 1024  # of a dict
_MAX_ELEMENTS: Final = 1 << 14  # of an array, of which a mark reads only a sample


def is_record(value: Any) -> bool:
    """Return whether a value is a namespace or dataclass that only stands for its ``vars``."""
    if isinstance(value, type) or not hasattr(value, "__dict__"):
        return False
    if hasattr(value, "state_dict") or hasattr(value, "divide"):
        return False
    is_namespace = isinstance(value, argparse.Namespace | SimpleNamespace)
    return is_namespace or dataclasses.is_dataclass(value)


def find_entries(value: Any) -> dict[Any, Any] | None:
    """Return a dict itself, the attributes of a record, or else None."""
    if isinstance(value, dict):
        return value
    return vars(value) if is_record(value) else None


def is_leaf(value: Any) -> bool:
    """Return whether a value is an array, or is built from scalars, such as a list of numbers."""
    return find_entries(value) is None and (_is_plain(value) or _is_readable_array(value))


def walk_leaves(
    keys: Keys, value: Any, parents: tuple[int, ...] = ()
) -> Iterator[tuple[Keys, Any]]:
    """Yield the leaves in a value's dicts and records."""
    entries = find_entries(value)
    if entries is None:
        if is_leaf(value):
            yield keys, value
        return
    if id(value) in parents:
        return
    if all(isinstance(item, torch.Tensor) for item in entries.values()):
        return  # a copy of the weights
    for key, item in islice(entries.items(), _MAX_ITEMS):
        yield from walk_leaves((*keys, key), item, (*parents, id(value)))


def format_keys(keys: Keys) -> str:
    """Return the path under which a checkpoint knows a leaf."""
    return str(keys[0]) + "".join(f"[{key!r}]" for key in keys[1:])


def mark_leaf(leaf: Any) -> bytes:
    """Return a hash that equal leaves have in all processes and on all devices."""
    if isinstance(leaf, ARRAYS):
        data = f"{leaf.dtype} {list(leaf.shape)}".encode() + _read_elements(leaf)
    else:
        data = ascii(_normalize(leaf)).encode()
    return hashlib.blake2b(data, digest_size=8).digest()


def _is_plain(value: Any, depth: int = 8) -> bool:
    if isinstance(value, _SCALARS):
        return True
    items = _list_items(value)
    return depth > 0 and items is not None and all(_is_plain(x, depth - 1) for x in items)


def _list_items(value: Any) -> list[Any] | None:
    if isinstance(value, SEQUENCES):
        return list(value)
    if (entries := find_entries(value)) is not None:
        return list(entries.items())
    if dataclasses.is_dataclass(value) and not isinstance(value, type):  # with slots
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return None


def _normalize(value: Any) -> Any:
    """Return a value without what a checkpoint or another process may change of it."""
    if isinstance(value, np.generic):
        return value.item()
    items = _list_items(value)
    if items is None:
        return value
    if isinstance(value, set | frozenset):
        return sorted(ascii(_normalize(item)) for item in items)
    return [_normalize(item) for item in items]


def _is_readable_array(value: Any) -> bool:
    if not isinstance(value, torch.Tensor):
        return isinstance(value, np.ndarray) and not value.dtype.hasobject
    if type(value) is not torch.Tensor or value.requires_grad:  # which counts as a weight
        return False
    if value.layout != torch.strided or value.is_nested or value.is_quantized or value.is_meta:
        return False
    return value.untyped_storage().nbytes() > 0  # FSDP frees that of a sharded weight


def _read_elements(array: Any) -> bytes:
    while np.prod(array.shape) > _MAX_ELEMENTS:
        longest = int(np.argmax(array.shape))
        array = array[(*[slice(None)] * longest, slice(None, None, 2))]
    if isinstance(array, np.ndarray):
        return array.tobytes()
    copied = torch.empty(array.shape, dtype=array.dtype, device="cpu").copy_(array)
    return bytes(wire_bytes(copied))
