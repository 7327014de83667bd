"""The handles of asynchronous collectives, and the names that identify a call across ranks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

import torch

from gradsum.worker.calls.negotiation import digest
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.tensors.wire_bytes import dtype_name

_MAX_NAME_BYTES: Final = 128  # leaves room for the suffixes of a call's tensor names


class Handle(Protocol):
    """The handle of an asynchronous collective."""

    def poll(self) -> bool:
        """Return whether ``wait`` would return without blocking."""

    def wait(self) -> Any:
        """Block until the operation completes, and return its result."""


class Combined:
    """A handle whose result is ``combine`` of the list of other handles' results."""

    def __init__(self, handles: Sequence[Handle], combine: Callable[[list[Any]], Any]) -> None:
        self._handles = handles
        self._combine = combine
        self._result: list[Any] = []

    def poll(self) -> bool:
        if not all(handle.poll() for handle in self._handles):
            return False
        self.wait()
        return True

    def wait(self) -> Any:
        if not self._result:
            self._result.append(self._combine([handle.wait() for handle in self._handles]))
        return self._result[0]


@untraced
def poll(handle: Handle) -> bool:
    """Return whether ``synchronize(handle)`` would return without blocking."""
    return handle.poll()


@untraced
def synchronize(handle: Handle) -> Any:
    """Block until an asynchronous collective completes, and return its result."""
    return handle.wait()


def label_of(kind: str, name: str | None) -> str:
    """Return the channel of a call. Calls of one kind without a name share one, in call order."""
    if name and len(str(name).encode(errors="replace")) > _MAX_NAME_BYTES:
        name = f"{name[: _MAX_NAME_BYTES // 4]}...{digest(name)}"
    return f"{kind}.{name}" if name else f"{kind} without a name"


def describe(tensor: torch.Tensor, first: int = 0) -> str:
    """Return a tensor's dtype, and its shape from dimension ``first`` on."""
    return f"{dtype_name(tensor.dtype)}{list(tensor.shape[first:])}"
