"""A forward pre-hook that stays out of a model's copies, pickles and scripted forms.

Only the dicts of the model's hooks are changed. An attribute of the model itself would also reach a
copy that is made from its ``__dict__``, and tie that to the original.
"""

from __future__ import annotations

import weakref
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from torch.nn import Module

_METHODS: Final = ("__reduce_ex__", "values")
"""Both pickle and copy look up the first on the instance, and ``torch.jit.script`` the second.
A forward pass calls ``items``."""


class InputHook:
    """Passes a model's arguments to ``function`` until ``remove()``. It holds the model weakly."""

    def __init__(self, model: Module, function: Callable[[Module, Any, Any], None]) -> None:
        self._handle = handle = model.register_forward_pre_hook(function, with_kwargs=True)
        self._dicts = [handle.hooks_dict_ref, *handle.extra_dict_ref]
        for hooks in self._dicts:
            for name in _METHODS:
                vars(hooks())[name] = partial(_call_without, hooks, handle.id, name)

    def remove(self) -> None:
        """Leave the model as it was."""
        self._handle.remove()
        while self._dicts:
            if (hooks := self._dicts.pop()()) is not None:
                for name in _METHODS:
                    vars(hooks).pop(name, None)


def _call_without(hooks: weakref.ref[Any], hidden: int, method: str, *args: Any) -> Any:
    """Call a method of a copy of a dict that lacks the key ``hidden``."""
    others = OrderedDict(item for item in (hooks() or {}).items() if item[0] != hidden)
    return getattr(others, method)(*args)
