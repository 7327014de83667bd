"""The state of torch's dispatcher: its modes, and the keys of a running kernel."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final, cast

import torch

from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.tensors import TorchDispatchMode, disable_modes

_native: Final[Any] = torch._C  # noqa: TID251


def has_dispatch_mode() -> bool:
    """Return whether a ``TorchDispatchMode`` is active on this thread."""
    if _native._len_torch_dispatch_stack():
        return True
    return bool(_native._dispatch_tls_is_dispatch_key_included(_native.DispatchKey.PreDispatch))


def writing_any_tensor() -> AbstractContextManager[None]:
    """Enter inference mode, in which every tensor can be written, without its Python wrapper."""
    return cast("AbstractContextManager[None]", _native._InferenceMode(True))


def is_tracing() -> bool:
    """Return whether a mode on this thread records a graph, or uses fake tensors."""
    if _native._dispatch_tls_is_dispatch_key_included(_native.DispatchKey.PreDispatch):
        return True
    keys = _native._TorchDispatchModeKey.PROXY, _native._TorchDispatchModeKey.FAKE
    return any(_native._get_dispatch_mode(key) is not None for key in keys)


class OperatorLog(TorchDispatchMode):
    """A mode that lists the operators that it runs, each with its arguments."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.calls: list[tuple[Any, tuple[Any, ...]]] = []

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Keep torch from importing Dynamo for this mode, which takes over a second."""
        return False

    @untraced
    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        self.calls.append((func, args))
        return func(*args, **(kwargs or {}))


def is_meta_call(keys: Any) -> bool:
    """Return whether the dispatch keys of a kernel are those of meta tensors or fake ones."""
    return bool(keys.has(_native.DispatchKey.Meta))


def redispatch_below(key: str, operator: Any, keys: Any, args: tuple[Any, ...]) -> Any:
    """From an operator's kernel for a dispatch key, call its next kernel."""
    below = _native._dispatch_keyset_full_after(getattr(_native.DispatchKey, key))
    return operator.redispatch(keys & below, *args)


def hidden_from_modes[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Hide a function's operators from dispatch modes, and the function from ``torch.compile``.

    A tracer would otherwise record how a result is copied to its tensor, and repeat that copy.
    """

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        if not has_dispatch_mode():
            return function(*args, **kwargs)
        with disable_modes():
            return function(*args, **kwargs)

    return untraced(call)
