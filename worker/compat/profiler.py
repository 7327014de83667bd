"""Names for gradsum's functions in torch's profiler.

``record_function`` costs microseconds even without a profiler. So it is used only while a profiler
runs; otherwise a decorated function reads one flag of torch.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import ParamSpec, TypeVar

import torch.autograd.profiler

P = ParamSpec("P")
R = TypeVar("R")

is_profiling = functools.partial(getattr, torch.autograd.profiler, "_is_profiler_enabled", True)
"""Without the flag, calls are always labeled, which is only slower."""


def profiled(name: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that labels calls of a function as ``name`` in torch's profiler."""

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            if not getattr(torch.autograd.profiler, "_is_profiler_enabled", True):
                return function(*args, **kwargs)
            with torch.autograd.profiler.record_function(name):
                return function(*args, **kwargs)

        return call

    return decorate
