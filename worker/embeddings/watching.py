"""Observes what a script does to the tensors that stand for a table, also through ``.data``.

Their values cannot show it: the anchor's gradient is 0, and no bound changes the anchor. Version
counters miss ``.data``, and DDP's buckets share theirs. So a tensor has a subclass while the script
has its turn. Its copies and pickles are plain tensors.

This has limits. In a gradient hook, only a clamp is noticed, and only with ``register_hook``. A
clamp of the parameters is noticed only as ``p.clamp_()`` or through ``p.data``, right after a step
without ``cross_barrier``. A penalty on their squares is noticed from the second step on.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, cast

from torch import Tensor
from torch.nn import Parameter

from gradsum.worker.compat.autograd import get_backward_id
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.tensors import DisableTorchFunction, get_version

_DATA: Final[Any] = Tensor.data
_BOUNDS: Final = ("clamp", "clip", "renorm", "hardtanh")
_COPIES: Final = ("clone", "contiguous", "cpu", "detach", "to")


class Watch:
    """What the script's thread has done with a tensor and its aliases.

    Args:
        sees_hooks: Whether calls within a backward pass count. gradsum's own write the mean there.

    Attributes:
        writes: The names of the functions with which it has written to the tensor.
        is_bounded: Whether it has passed the tensor to a function such as ``clamp``.
    """

    def __init__(self, tensor: Tensor, thread: int, *, sees_hooks: bool = False) -> None:
        self.tensor = tensor
        self.thread = thread
        self.sees_hooks = sees_hooks
        self.writes: set[str] = set()
        self.is_bounded = False
        if type(tensor) is Parameter:
            _parameters[id(tensor)] = self
            tensor.__class__ = _WatchedParameter
        elif type(tensor) in (Tensor, _WatchedTensor):
            self.add_alias(tensor)

    def add_alias(self, tensor: Tensor) -> None:
        """Also observe a plain tensor that has the same memory."""
        vars(tensor)["watch"] = self
        tensor.__class__ = _WatchedTensor

    def close(self) -> None:
        """Give the tensor its own class again."""
        _parameters.pop(id(self.tensor), None)
        kind = type(self.tensor)
        if kind is _WatchedParameter:
            self.tensor.__class__ = Parameter
        elif kind is _WatchedTensor:
            self.tensor.__class__ = Tensor
        vars(self.tensor).pop("watch", None)


_parameters: Final[dict[int, Watch]] = {}  # by ID, since a parameter's attributes are pickled


class _Disguised(Tensor):
    """A tensor that is copied and pickled as a plain one."""

    def __reduce_ex__(self, protocol: Any) -> Any:
        with DisableTorchFunction():
            return self.detach().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: Any) -> Tensor:
        return self.clone()


def _list_operands(values: Iterable[Any]) -> Iterator[_WatchedTensor]:
    for value in values:
        if isinstance(value, list | tuple):
            yield from _list_operands(value)
        elif type(value) is _WatchedTensor:
            yield value


class _WatchedTensor(_Disguised):
    watch: Watch

    @classmethod
    @untraced
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with DisableTorchFunction():
            operands = [
                (operand, watch, get_version(operand))
                for operand in _list_operands((*args, *kwargs.values()))
                if (watch := vars(operand).get("watch")) is not None
                and watch.thread == threading.get_ident()
                and (watch.sees_hooks or get_backward_id() < 0)
                and not operand.is_inference()
            ]
            result = func(*args, **kwargs)
            name = getattr(func, "__name__", "")
            for operand, watch, version in operands:
                is_assigned = func == _DATA.__set__ and args[0] is operand
                if get_version(operand) != version or (is_assigned and args[1] is not operand):
                    watch.writes.add(name)
                if any(bound in name for bound in _BOUNDS):
                    watch.is_bounded = True
                if type(result) is Tensor and _is_alias(result, operand):
                    watch.add_alias(result)
        return result


def _is_alias(result: Tensor, operand: Tensor) -> bool:
    is_dense = result.layout == operand.layout and not result.is_nested
    return is_dense and result.data_ptr() == operand.data_ptr()


class _WatchedParameter(Parameter):
    """It has no ``__torch_function__``, which would slow down every access."""

    @property
    def data(self) -> Tensor:
        alias: Tensor = _DATA.__get__(self)
        if (watch := _parameters.get(id(self))) is not None:
            watch.add_alias(alias)
        return alias

    @data.setter
    def data(self, value: Tensor) -> None:
        if (watch := _parameters.get(id(self))) is not None:
            watch.writes.add("data")
        _DATA.__set__(self, value)

    def clamp_(self, *args: Any, **kwargs: Any) -> Tensor:
        if (watch := _parameters.get(id(self))) is not None:
            watch.writes.add("clamp_")
            watch.is_bounded = True
        return super().clamp_(*args, **kwargs)

    clip_ = clamp_


class _Version(_Disguised):
    on_pickle: Callable[[], None]

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with DisableTorchFunction():
            result = func(*args, **(kwargs or {}))
        is_copy = getattr(func, "__name__", "") in _COPIES and type(result) is Tensor
        if is_copy and args and type(args[0]) is _Version:
            report_pickling(result, args[0].on_pickle)
        return result

    def __reduce_ex__(self, protocol: Any) -> Any:
        self.on_pickle()
        return super().__reduce_ex__(protocol)


def report_pickling(tensor: Tensor, on_pickle: Callable[[], None]) -> None:
    """Call ``on_pickle`` whenever a plain tensor, or a copy of it, is pickled."""
    tensor.__class__ = _Version
    cast("_Version", tensor).on_pickle = on_pickle
