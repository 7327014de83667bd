"""Writes received or loaded plain values into the objects that a script has given to its State.

A script either updates such an object in place, often through a variable of its own, or assigns
new ones and leaves the first as it was. The source of the values tells which of its objects are
still the *originals*. Only those are filled, so the receiver's variables end like the source's.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final

import numpy as np
import torch
from torch.nn.parameter import is_lazy

from gradsum.errors import UsageError
from gradsum.worker.elastic.value_copies import read_version
from gradsum.worker.steps.parts import Parts
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.serialization import encode
from gradsum.worker.tensors.wire_bytes import is_expanded

_FILLED: Final = (torch.Tensor, np.ndarray, dict, list, tuple, set, deque)


class PlainValues:
    """Knows the original objects of a State's plain values by their paths, and fills them."""

    def __init__(self) -> None:
        # An ID is only reused once the script has dropped the original, so nothing is kept alive.
        self._originals: dict[str, int] = {}
        self._is_recording = True
        self._fillable: set[str] = set()
        self._taken: set[object] = set()  # containers and memory that get their values elsewhere

    def record_originals(self, parts: Parts, *, is_final: bool = True) -> None:
        """Note the objects at all new paths, unless a final call has been made."""
        if self._is_recording:
            self._originals = dict(_walk_parts(parts)) | self._originals
            self._is_recording = not is_final

    def list_originals(self, parts: Parts) -> list[str]:
        """Return the paths at which the script has assigned no other object."""
        return [path for path, key in _walk_parts(parts) if self._originals.get(path) == key]

    def begin_filling(self, parts: Parts, originals: Iterable[str]) -> None:
        """Prepare for the values of a source, given its ``list_originals``."""
        self.record_originals(parts)
        self._fillable = set(self.list_originals(parts)).intersection(originals)
        names = parts.modules if self._fillable else ()
        self._taken = {_locate(tensor) for name in names for tensor in parts.list_tensors(name)}

    def fill_part(self, name: str, own: Any, value: Any) -> Any:
        """Return what the State holds from now on: ``own`` with the new contents, or ``value``."""
        if not (isinstance(own, torch.Tensor) and isinstance(value, torch.Tensor)):
            return self._fill(name, own, value)
        trainable = isinstance(own, torch.nn.Parameter) or (own.is_leaf and own.requires_grad)
        if trainable and own.shape == value.shape:  # an optimizer may hold it
            own.detach().copy_(value.detach())
            return own
        return self._fill(name, own, value).to(own.device)

    def _fill(self, path: str, own: Any, value: Any) -> Any:
        if isinstance(own, dict) and isinstance(value, dict):
            for key in value:
                if key in own:
                    value[key] = self._fill(f"{path}[{key!r}]", own[key], value[key])
        elif isinstance(own, list | tuple) and isinstance(value, list | tuple):
            items = list(value)
            for index, item in enumerate(own[: len(items)]):
                if isinstance(item, _FILLED):
                    items[index] = self._fill(f"{path}[{index}]", item, items[index])
            if isinstance(value, tuple):
                if all(new is old for new, old in zip(items, value, strict=True)):
                    return value
                return getattr(value, "_make", type(value))(items)
            value[:] = items
        if path not in self._fillable:
            return value
        if (place := _locate(own)) in self._taken:
            return own if _is_equal(own, value) else value
        if _overwrite(own, value):
            self._taken.add(place)
            return own
        return own if _is_equal(own, value) else value


class Contents:
    """A copy of what nested containers, arrays and tensors hold, to write back into them."""

    def __init__(self, value: Any) -> None:
        self._copies: dict[int, tuple[Any, Any]] = {}  # with their originals, by the ID of those
        self._versions: dict[int, int] = {}
        self._copy(value)

    def _copy(self, value: Any) -> None:
        if not isinstance(value, _FILLED) or id(value) in self._copies:
            return
        if isinstance(value, torch.Tensor):
            if not (is_lazy(value) or value.is_meta):
                self._copies[id(value)] = value, to_local(value.detach()).to("cpu", copy=True)
                self._versions[id(value)] = read_version(value)
            return
        if not isinstance(value, tuple):
            self._copies[id(value)] = value, copy.copy(value)
        if not isinstance(value, np.ndarray):
            for item in value.values() if isinstance(value, dict) else value:
                self._copy(item)

    def restore(self) -> None:
        """Undo all writes. A tensor that has none is left alone, since it may be a weight."""
        for key, (original, saved) in self._copies.items():
            if key not in self._versions or read_version(original) != self._versions[key]:
                _overwrite(original, saved)


def _walk_parts(parts: Parts) -> Iterator[tuple[str, int]]:
    for name in parts.plain:
        yield from _walk(name, parts[name], ())


def _walk(path: str, value: Any, parents: tuple[int, ...]) -> Iterator[tuple[str, int]]:
    if not isinstance(value, _FILLED) or id(value) in parents:
        return
    if not isinstance(value, tuple):
        yield path, id(value)
    if isinstance(value, dict | list | tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if isinstance(item, _FILLED):
                yield from _walk(f"{path}[{key!r}]", item, (*parents, id(value)))


def _locate(value: Any) -> object:
    """Return an address that the aliases of a value share."""
    if isinstance(value, torch.Tensor) and value.layout == torch.strided and not is_lazy(value):
        local = to_local(value)
        if type(local) is torch.Tensor and local.data_ptr():
            return local.data_ptr(), local.nbytes
    return (value.ctypes.data, value.nbytes) if isinstance(value, np.ndarray) else id(value)


def _is_equal(own: Any, value: Any) -> bool:
    try:
        return encode(own, sparse=True) == encode(value, sparse=True)
    except TypeError, UsageError:
        return False


def _overwrite(own: Any, value: Any) -> bool:
    """Give ``own`` the contents of ``value``, and return whether that was possible."""
    kind = next(kind for kind in _FILLED if isinstance(own, kind))
    if not issubclass(type(value), kind):
        return False
    if kind is torch.Tensor:
        target, source = (t if t.is_sparse else to_local(t) for t in (own, value))
        if len({(t.shape, t.dtype, t.layout) for t in (target, source)}) > 1 or target.is_meta:
            return False
        if target.layout == torch.strided and is_expanded(target):
            return False
        with torch.inference_mode(target.is_inference()), torch.no_grad():
            target.copy_(source)
    elif kind is np.ndarray:
        if (own.shape, own.dtype) != (value.shape, value.dtype) or not own.flags.writeable:
            return False
        own[...] = value
    else:
        own.clear()
        (own.update if kind in (dict, set) else own.extend)(value)
    return True
