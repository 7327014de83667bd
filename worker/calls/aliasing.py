"""Detects tensors that share memory with an open round (V2).

Memory is not pushed again while a round of the same name is open, and two open rounds never share
memory if one of them writes to it.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import NamedTuple

import torch

from gradsum.errors import UsageError
from gradsum.worker.interfaces import Handle


class _Use(NamedTuple):
    name: str
    span: range
    writes: bool
    handle: Handle | None


class _List(NamedTuple):
    """The tensors that one pending push_pull writes to, and their storages."""

    storages: frozenset[int]
    tensors: tuple[torch.Tensor, ...]
    handle: Handle


class OpenMemory:
    """Tracks the memory used by pending push_pull calls, indexed by storage."""

    def __init__(self) -> None:
        self._uses: dict[int, list[_Use]] = {}
        self._lists: list[_List] = []
        self._lock = threading.Lock()
        self.blocking: dict[Handle, tuple[torch.Tensor, bool]] = {}
        """The tensors of blocking calls, and whether they are written to. Unlike ``add``, an entry
        here costs nothing unless another call overlaps it in time. Use it without the lock."""

    def in_use(self) -> bool:
        """Return whether any push_pull may still be using a tensor's memory."""
        return bool(self._uses or self._lists or self.blocking)

    def require_free(self, pairs: Sequence[tuple[str, torch.Tensor]], writes: bool) -> None:
        """Raise UsageError if a tensor overlaps a pending push_pull or another tensor of ``pairs``.

        ``writes`` tells whether the new call writes to its tensors.
        """
        with self._lock:
            self._forget_done()
            here: dict[int, list[_Use]] = {}
            for name, tensor in pairs:
                use, storage = _Use(name, find_span(tensor), writes, None), _storage(tensor)
                for other in self._find_uses(storage) + here.get(storage, []):
                    _require_apart(use, other)
                here.setdefault(storage, []).append(use)

    def require_apart(self, name: str, tensors: Sequence[torch.Tensor], writes: bool) -> None:
        """Raise UsageError if tensors of a list overlap each other or a pending push_pull.

        Address ranges are compared only if a storage is shared.
        """
        storages = [_storage(tensor) for tensor in tensors]
        with self._lock:
            self._forget_done()
            busy = not self._uses.keys().isdisjoint(storages) or any(
                not use.storages.isdisjoint(storages) for use in self._lists
            )
        if busy or len(set(storages)) < len(storages):
            self.require_free([(f"{name}.{i}", t) for i, t in enumerate(tensors)], writes)

    def _find_uses(self, storage: int) -> list[_Use]:
        """Return the pending operations that use a storage, including those on tensor lists."""
        return self._uses.get(storage, []) + [
            _Use(use.handle.name, find_span(tensor), True, use.handle)
            for use in self._lists
            if storage in use.storages
            for tensor in use.tensors
            if _storage(tensor) == storage
        ]

    def add_all(self, handle: Handle, tensors: Sequence[torch.Tensor]) -> None:
        """Mark the tensors' memory as being written until the handle is done."""
        storages = frozenset(_storage(tensor) for tensor in tensors)
        with self._lock:
            self._lists.append(_List(storages, tuple(tensors), handle))

    def add(self, name: str, tensor: torch.Tensor, writes: bool, handle: Handle) -> None:
        """Mark the tensor's memory as in use until the handle is done."""
        use = _Use(name, find_span(tensor), writes, handle)
        with self._lock:
            self._uses.setdefault(_storage(tensor), []).append(use)

    def _forget_done(self) -> None:
        for handle in list(self.blocking):
            if (entry := self.blocking.get(handle)) is not None:  # its thread may have removed it
                tensor, writes = entry
                use = _Use(handle.name, find_span(tensor), writes, handle)
                self._uses.setdefault(_storage(tensor), []).append(use)
                self.blocking.pop(handle, None)
        self._lists = [use for use in self._lists if not use.handle.done()]
        for storage, uses in list(self._uses.items()):
            rest = [use for use in uses if use.handle is not None and not use.handle.done()]
            if rest:
                self._uses[storage] = rest
            else:
                del self._uses[storage]


def _require_apart(new: _Use, old: _Use) -> None:
    overlap = new.span.start < old.span.stop and old.span.start < new.span.stop
    if not overlap or not (new.name == old.name or new.writes or old.writes):
        return
    raise UsageError(
        f"tensor {new.name!r} is pushed again while its previous sum is pending"
        if new.name == old.name
        else f"tensor {new.name!r} shares memory with {old.name!r}, whose sum is still pending",
        tensor=new.name,
        hint="call synchronize() on the first handle, or push a copy",
    )


def _storage(tensor: torch.Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def find_span(tensor: torch.Tensor) -> range:
    """Return the address range from the tensor's first to its last element."""
    if not tensor.numel():
        return range(0)
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    last = sum((extent - 1) * stride for extent, stride in steps)
    first, size = tensor.data_ptr(), tensor.element_size()
    return range(first, first + (last + 1) * size)
