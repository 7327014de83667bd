"""Keeps torch.compile out of gradsum's code.

``torch.compiler.disable`` imports Dynamo, which takes seconds, and adds microseconds to each call.
Marking a function's code has the same effect without either cost.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, cast

import torch


def untraced[F: Callable[..., Any]](function: F) -> F:
    """Exclude the decorated function and everything it calls from ``torch.compile``."""
    return _exclude(function, recursive=True)


def untraced_frame[F: Callable[..., Any]](function: F) -> F:
    """Exclude the decorated function, but not the functions it calls, from ``torch.compile``."""
    return _exclude(function, recursive=False)


def _exclude[F: Callable[..., Any]](function: F, *, recursive: bool) -> F:
    try:
        return _mark_code(function, recursive)
    except AttributeError:  # the public way is only slower
        return cast(F, torch.compiler.disable(function, recursive=recursive))


def _mark_code[F: Callable[..., Any]](function: F, recursive: bool) -> F:
    frames: Any = torch._C._dynamo.eval_frame  # noqa: TID251
    skip, default = frames._FrameAction.SKIP, frames._FrameAction.DEFAULT
    strategy = frames._FrameExecStrategy(skip, skip if recursive else default)
    frames.set_code_exec_strategy(function.__code__, strategy)
    vars(function)["_torchdynamo_disable"] = True
    return function


def disable_compiled_autograd() -> AbstractContextManager[Any]:
    """Return a context in which a backward pass runs eagerly, whatever the script has enabled."""
    module = sys.modules.get("torch._dynamo.compiled_autograd")
    disable: Any = getattr(module, "_disable", nullcontext)
    return cast(AbstractContextManager[Any], disable())
