"""Notices changes to the outer state that cache keys leave out, and tests whether they matter."""

from __future__ import annotations

import array
import contextlib
import contextvars
import itertools
import types
import zlib
from collections import deque
from collections.abc import Iterable
from typing import Any, Final

import numpy as np
from torch import Tensor
from torch.nn import Module

from gradsum.worker.compat.tensors import get_version
from gradsum.worker.freezing.samples import Samples

_MAX_ITEMS: Final = 1 << 14  # of one value, including those of its parts
_MAX_ELEMENTS: Final = 1 << 20  # a larger array is sampled
_DEPTH: Final = 4
_OPAQUE = Module, type, types.ModuleType, types.FunctionType


class Canary:
    """One sample with its features, which is recomputed when unkeyed state has changed."""

    def __init__(self, samples: Samples, output: Tensor) -> None:
        self._recording, self._expected = samples.copy_last(output)
        self._harmless: deque[int] = deque(maxlen=16)

    def accept(self, summary: int) -> None:
        """Record a state in which the stored features are right."""
        if summary not in self._harmless:
            self._harmless.append(summary)

    def is_intact(self, samples: Samples, summary: int) -> bool:
        """Return whether the blocks still compute the same features in the present state."""
        return summary in self._harmless or samples.is_close(
            self._recording.run(self._recording.tensors), self._expected
        )


def summarize_state(values: Iterable[Any]) -> int:
    """Return a hash of the values and their parts, which is valid only in this process."""
    marks: list[Any] = []
    for root in {id(value): value for value in values}.values():
        level, room = [root], _MAX_ITEMS
        for _ in range(_DEPTH):
            following: list[Any] = []
            for value in level:
                mark, parts = _split(value)
                marks.append(mark)
                with contextlib.suppress(RuntimeError):  # another thread has resized it
                    following += itertools.islice(parts, room - len(following))
            level, room = following, room - len(following)
    return hash(tuple(marks))


def _split(value: Any) -> tuple[Any, Iterable[Any]]:
    """Return a hashable mark of the value itself, and its parts."""
    if isinstance(value, (int, float, complex, np.generic)):
        return repr(value), ()  # -1 and -2 have the same hash
    if value is None or type(value) in (str, bytes):
        return value, ()
    if isinstance(value, Tensor):
        return (id(value), value.is_inference() or get_version(value)), ()
    if isinstance(value, (np.ndarray, array.array, bytearray)):
        data = np.asarray(value)
        return zlib.crc32(data.flat[:: data.size // _MAX_ELEMENTS + 1].tobytes()), ()
    if isinstance(value, (dict, types.MappingProxyType)):
        return len(value), itertools.chain(value.values(), value)
    if isinstance(value, (tuple, list, deque, set, frozenset)):
        return len(value), value
    if isinstance(value, contextvars.ContextVar):
        return None, [value.get(None)]
    if isinstance(value, _OPAQUE):
        return id(value), ()
    members = (member for base in type(value).__mro__ for member in vars(base).items())
    slots = [name for name, member in members if isinstance(member, types.MemberDescriptorType)]
    return id(value), [getattr(value, name, None) for name in ("__dict__", *slots)]
