"""Edits the source of FSDP2's collectives in this process, as a later release of torch might."""

import contextlib
import functools
import inspect
import re
from types import FunctionType

import pytest

_read_source = functools.cache(inspect.getsource)


@contextlib.contextmanager
def edit_fsdp(*changes, name="foreach_reduce"):
    """Apply (pattern, replacement) pairs to the module's functions, and rename foreach_reduce."""
    from torch.distributed.fsdp._fully_shard import _fsdp_collectives as module

    found = [inspect.unwrap(it) for it in vars(module).values() if type(it) is FunctionType]
    before = {it: it.__code__ for it in found if it.__module__ == module.__name__}
    texts = {function: _read_source(code) for function, code in before.items()}
    edited = {}
    for pattern, replacement in changes:
        matches = [function for function, text in texts.items() if re.search(pattern, text)]
        if not matches:
            pytest.skip(f"this release of torch has no {pattern}")
        for function in matches:
            edited[function] = texts[function] = re.sub(pattern, replacement, texts[function])
    try:
        for function, text in edited.items():
            scope = dict(vars(module))
            exec(text, scope)
            function.__code__ = inspect.unwrap(scope[function.__name__]).__code__
        reduce = inspect.unwrap(module.foreach_reduce)
        reduce.__code__ = reduce.__code__.replace(co_name=name)
        yield
    finally:
        for function, code in before.items():
            function.__code__ = code
