"""Intercepts every access to the values of a parameter whose update is delayed.

Such a parameter has a subclass of its own class until the update is applied. The subclass lets
queries of its shape and its gradient pass, so that ``zero_grad()`` does not wait.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Final

from torch import Tensor

from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.tensors import VERSION_COUNTER, DisableTorchFunction
from gradsum.worker.tensors.nested import list_tensors

_UPDATE: Final = "_gradsum_update"

_WITHOUT_VALUES: Final = frozenset(
    """
    __len__ device dim dtype element_size get_device grad grad_fn is_complex is_conj is_contiguous
    is_cpu is_cuda is_floating_point is_inference is_leaf is_meta is_neg is_nested is_quantized
    is_sparse itemsize layout name names nbytes ndim ndimension nelement numel output_nr
    requires_grad requires_grad_ retains_grad shape size storage_offset stride
    empty_like full_like ones_like zeros_like new_empty new_full new_ones new_zeros
    """.split()
) | {VERSION_COUNTER}


def uses_values(function: Any) -> bool:
    """Return whether a function of torch may read or write the values of its arguments."""
    name = getattr(function, "__name__", "")
    if name in ("__get__", "__set__"):
        name = getattr(getattr(function, "__self__", None), "__name__", "")
    return name not in _WITHOUT_VALUES


def intercept_access(parameter: Tensor, update: Callable[[Tensor], None]) -> None:
    """Call ``update`` before the parameter's values are used. It must call ``allow_access``."""
    vars(parameter)[_UPDATE] = update
    if not isinstance(parameter, _Pending):
        parameter.__class__ = _derive_class(parameter.__class__)


def allow_access(parameter: Tensor) -> None:
    """Give a parameter its own class again."""
    if isinstance(parameter, _Pending):
        parameter.__class__ = type(parameter).__bases__[-1]
        del vars(parameter)[_UPDATE]


def _apply_update(tensor: Any) -> None:
    if isinstance(tensor, _Pending):
        vars(tensor)[_UPDATE](tensor)


class _Pending:
    """The mixin of a parameter whose update is delayed. Its copies have the original class."""

    __slots__ = ()

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        for tensor in list_tensors((args, kwargs)):
            _apply_update(tensor)
        return cls.__bases__[-1](*args, **kwargs)

    @classmethod
    @untraced
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = kwargs or {}
        if not uses_values(func):
            with DisableTorchFunction():
                return func(*args, **options)
        for tensor in list_tensors((args, options)):
            _apply_update(tensor)
        return func(*args, **options)

    def __reduce_ex__(self, protocol: Any) -> Any:
        _apply_update(self)
        return self.__reduce_ex__(protocol)


@functools.cache
def _derive_class(kind: type) -> Any:
    metaclass: Any = type(kind)
    return metaclass(kind.__name__, (_Pending, kind), {"__slots__": ()})
