"""A forward pre-hook that stays out of a model's copies, pickles and scripted forms."""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from torch.nn import Module

from gradsum.worker.compat.modules import HOOK_DICTS

_COPYING: Final = ("__reduce_ex__", "__deepcopy__")  # pickle and copy look them up on the instance
_BEFORE_SCRIPTING: Final = "__prepare_scriptable__"


class InputHook:
    """Passes a model's arguments to ``function`` until ``remove()``. It holds the model weakly."""

    def __init__(self, model: Module, function: Callable[[Module, Any, Any], None]) -> None:
        self._model = weakref.ref(model)
        self._handle = model.register_forward_pre_hook(function, with_kwargs=True)
        methods: dict[str, Callable[..., Any]] = {
            name: partial(self._copy_model, name) for name in _COPYING if hasattr(type(model), name)
        }
        if not hasattr(model, _BEFORE_SCRIPTING):  # torch.jit.script would compile the hook
            methods[_BEFORE_SCRIPTING] = self.remove
        self._names = methods.keys() - vars(model).keys()
        vars(model).update({name: methods[name] for name in self._names})

    def remove(self) -> Module | None:
        """Leave the model as it was, and return it."""
        self._handle.remove()
        if (model := self._model()) is not None:
            for name in self._names:
                vars(model).pop(name, None)
        self._names = set()
        return model

    def _copy_model(self, method: str, argument: Any) -> Any:
        """Call a method of the model's class while the model has no trace of the hook."""
        model = self._model()
        attributes = vars(model)
        plain = {name: value for name, value in attributes.items() if name not in self._names}
        for name, value in plain.items():
            if HOOK_DICTS in name and isinstance(value, dict) and self._handle.id in value:
                plain[name] = copy.copy(value)
                del plain[name][self._handle.id]
        object.__setattr__(model, "__dict__", plain)
        try:
            return getattr(model, method)(argument)
        finally:
            object.__setattr__(model, "__dict__", attributes)
