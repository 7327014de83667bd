"""Copies a State's values cheaply enough to do so after every step.

- Small tensors are cloned. A large one is only referenced, with its version, until a step has
  written it in place; from then on it is cloned too, within a budget.
- Of a long list, such as a history of losses, only the list itself is copied.
- Each leaf leaves a *mark*, by which two copies are compared without reading a device.
- A write through ``.data`` raises no version. So a few tensors of each part are also *sampled*,
  and the samples are only read after a failure.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Set
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch.nn.parameter import is_lazy

from gradsum.errors import UsageError
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.elastic.feeds import Source
from gradsum.worker.elastic.sample_stream import ElasticStream
from gradsum.worker.steps.weights import sample_weights, to_local

Path = tuple[Any, ...]
"""The name of a part, and the keys that lead to one of its leaves."""

_SCALARS: Final = (type(None), int, float, complex, str, bytes, np.generic)
_SMALL_BYTES: Final = 1 << 20
_SMALL_TENSORS: Final = 1024  # that are cloned before they have been seen to change
_BUDGET_BYTES: Final = 64 << 20
_SAMPLED_TENSORS: Final = 4  # of each part
_LONG: Final = 256  # items of a container
_LONG_OF_TENSORS: Final = 4096


class _TensorMark(NamedTuple):
    address: int
    version: int


def read_version(tensor: torch.Tensor) -> int:
    """Return a number that grows when a tensor is written in place, or 0 if it has none."""
    return 0 if is_lazy(tensor) or tensor.is_inference() else get_version(tensor)


def can_sample(tensor: torch.Tensor) -> bool:
    """Return whether a local tensor is a plain one of real numbers."""
    is_plain = (
        type(tensor) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_meta
    )
    return is_plain and tensor.is_floating_point() and tensor.element_size() > 1


def list_unequal(first: dict[Path, torch.Tensor], second: dict[Path, torch.Tensor]) -> set[Path]:
    """Return the paths at which both have samples, with different values."""
    common = first.keys() & second.keys()
    return {p for p in common if not torch.equal(first[p].nan_to_num(), second[p].nan_to_num())}


def format_path(path: Path) -> str:
    """Return a path as a script would write it."""
    return f"state.{path[0]}" + "".join(f"[{key!r}]" for key in path[1:])


class Copies:
    """The copies that are made at one moment.

    Args:
        written: The paths of the tensors that are known to change in place.
    """

    def __init__(self, written: Set[Path]) -> None:
        self.marks: dict[Path, Any] = {}
        self.samples: dict[Path, torch.Tensor] = {}
        self._written = written
        self._sampled: Counter[str] = Counter()
        self._small, self._bytes = _SMALL_TENSORS, _BUDGET_BYTES
        self._originals: dict[Path, torch.Tensor] = {}  # which keep their addresses taken
        self._shared: dict[Path, int] = {}  # the bytes of those that were not cloned

    def copy_value(self, path: Path, value: Any) -> Any:
        """Return a copy of ``value``. Raise UsageError if that is too expensive."""
        if isinstance(value, _SCALARS):
            self.marks[path] = value
            return value
        if isinstance(value, torch.Tensor):
            return self._copy_tensor(path, value)
        if isinstance(value, np.ndarray):
            if value.nbytes > _SMALL_BYTES:
                raise UsageError(
                    f"{format_path(path)} is too large to be copied in each step",
                    hint="keep it as a tensor",
                )
            self.marks[path] = value.tobytes()
            return value.copy()
        if isinstance(value, dict | list | tuple | set):
            return self._copy_container(path, value)
        if isinstance(value, Source):
            if isinstance(value, ElasticStream):  # whose state dict would open it
                self.marks[path] = value.position
            else:
                self.marks[path] = value.state_dict()
            return copy.copy(value)
        return copy.deepcopy(value)

    def _copy_container(self, path: Path, value: Any) -> Any:
        items = value.values() if isinstance(value, dict) else value
        has_tensors = isinstance(next(iter(items), None), torch.Tensor)
        self.marks[path] = len(value)
        if isinstance(value, set) or len(value) > (_LONG_OF_TENSORS if has_tensors else _LONG):
            return copy.copy(value)
        keys = list(value) if isinstance(value, dict) else range(len(value))
        copies = [self.copy_value((*path, key), value[key]) for key in keys]
        if isinstance(value, tuple):
            return getattr(value, "_make", type(value))(copies)
        result = copy.copy(value)
        for key, item in zip(keys, copies, strict=True):
            result[key] = item
        return result

    def copy_buffer(self, path: Path, value: Any) -> Any:
        """Return a copy of a buffer. BatchNorm raises no version, so all small ones are cloned."""
        self._small += 1
        return self.copy_value(path, value)

    def _copy_tensor(self, path: Path, value: torch.Tensor) -> torch.Tensor:
        if is_lazy(value):
            return value
        local = to_local(value)
        address = local.data_ptr() if local.layout == torch.strided else id(value)
        self.marks[path] = _TensorMark(address, read_version(value))
        self._originals[path] = tensor = value.detach()
        if can_sample(local) and self._sampled[path[0]] < _SAMPLED_TENSORS:
            self._sampled[path[0]] += 1
            self.samples[path] = sample_weights([local])
        size = local.numel() * local.element_size()
        is_small = size <= _SMALL_BYTES and self._small > 0
        if size <= self._bytes and (is_small or path in self._written):
            self._small -= 1
            self._bytes -= size
            return tensor.clone()
        self._shared[path] = size
        return tensor

    def list_written(self) -> list[Path]:
        """Return the tensors that were only referenced, and whose version has grown since."""
        return [
            p for p in self._shared if read_version(self._originals[p]) != self.marks[p].version
        ]

    def list_overwritten(self) -> list[Path]:
        """Return the tensors that were only referenced, and have changed. It reads the device."""
        paths = self._shared.keys() & self.samples.keys()
        now = {path: sample_weights([to_local(self._originals[path])]) for path in paths}
        return [*self.list_written(), *list_unequal(now, self.samples)]

    def holds_too_much(self, later: Copies) -> bool:
        """Return whether it has kept large tensors alive that the script had replaced."""
        current = {mark.address for mark in later.marks.values() if isinstance(mark, _TensorMark)}
        kept = [path for path in self._shared if self.marks[path].address not in current]
        return sum(self._shared[path] for path in kept) > _BUDGET_BYTES

    def list_changed(self, earlier: Copies) -> set[Path]:
        """Return the leaves that both copies have, with different marks."""
        common = self.marks.keys() & earlier.marks.keys()
        return {p for p in common if not _is_same(self.marks[p], earlier.marks[p])}


def _is_same(first: Any, second: Any) -> bool:
    return first is second or (type(first) is type(second) and bool(first == second))
