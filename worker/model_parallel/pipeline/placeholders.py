"""Stand-ins for the tensors that other stages hold.

Between forward passes, another stage's weight is a ``ForeignTensor``, which takes no memory.
During a pass it is an ``AbsentTensor``, and so is everything computed from it. A stage therefore
does no arithmetic for the layers before its own, and cannot mistake their results for real values.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple, NoReturn

import torch
from torch import Tensor
from torch.nn import Module

from gradsum.errors import UsageError
from gradsum.worker.compat import patches
from gradsum.worker.compat.tensors import NO_TORCH_FUNCTION, make_wrapper_subclass
from gradsum.worker.tensors.foreign import is_foreign, is_hollow
from gradsum.worker.tensors.operators import iter_written

CHAIN_HINT: Final = (
    "only a block's return value reaches the next stage: turn off auxiliary losses and options "
    "such as output_hidden_states, pass the value through the blocks, or choose other blocks="
)
# These operators read only the shape, dtype and device of their argument.
FACTORIES: Final = frozenset(
    getattr(torch.ops.aten, name).default
    for name in ("new_zeros", "new_ones", "new_full", "zeros_like", "ones_like", "full_like")
)


def refuse_bypass(user: str, origin: str) -> NoReturn:
    """Raise UsageError for a value that does not travel along the chain of blocks."""
    raise UsageError(
        f"the model cannot be cut into stages: {user} depends on {origin}, "
        "bypassing the chain of blocks",
        hint=CHAIN_HINT,
    )


def iter_tensors(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested tuples, lists and mappings."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, (tuple, list, Mapping)):
        for item in value.values() if isinstance(value, Mapping) else value:
            if isinstance(item, Tensor):
                yield item
            elif item is not None:
                yield from iter_tensors(item)


def make_placeholder(tensor: Tensor, device: torch.device) -> Tensor:
    """Return zeros with the shape and dtype of ``tensor`` that occupy a single element."""
    zero = torch.zeros((), dtype=tensor.dtype, device=device)
    return zero.as_strided(tensor.shape, [0] * tensor.dim())


def is_placeholder(tensor: Tensor) -> bool:
    """Return whether ``tensor`` is foreign or an expanded scalar."""
    return is_foreign(tensor) or (tensor.numel() > 1 and is_hollow(tensor))


def keep_placeholders_empty(model: Module) -> None:
    """Keep ``model.to()`` and similar methods from allocating memory for placeholders."""
    vars(model)[patches.STAGE_CONVERT.require_name()] = functools.partial(_apply, model)


def _apply(model: Any, function: Callable[[Tensor], Tensor], *args: Any, **kwargs: Any) -> Any:
    def convert(tensor: Tensor) -> Tensor:
        if is_placeholder(tensor):
            return function(tensor.as_strided((), ())).as_strided(tensor.shape, tensor.stride())
        return function(tensor)

    return getattr(type(model), patches.STAGE_CONVERT.name)(model, convert, *args, **kwargs)


class TensorSpec(NamedTuple):
    """The shape and dtype of a tensor."""

    shape: torch.Size
    dtype: torch.dtype


class AbsentTensor(Tensor):
    """A tensor with a shape, dtype and device, but no data. Reading it raises UsageError.

    Unlike a meta tensor, it reports a real device, so masks and position indices that the model
    creates next to it are real, and autocast applies to it.

    Attributes:
        origin: the weight or block that it derives from, for error messages.
    """

    origin: str
    __torch_function__: Any = NO_TORCH_FUNCTION

    def __new__(cls, like: Tensor | TensorSpec, device: torch.device, origin: str) -> AbsentTensor:
        self: AbsentTensor = make_wrapper_subclass(cls, like.shape, dtype=like.dtype, device=device)
        self.origin = origin
        return self

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return f"AbsentTensor({list(self.shape)}, from {self.origin})"

    def _refuse_read(self, *args: Any, **kwargs: Any) -> NoReturn:
        refuse_bypass("code that reads a tensor's data", self.origin)

    tolist = numpy = data_ptr = _refuse_read

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        first = next(t for t in iter_tensors((args, kwargs)) if isinstance(t, AbsentTensor))
        if func in FACTORIES:
            return func(make_placeholder(first, first.device), *args[1:], **kwargs)
        if written := list(iter_written(func, args, kwargs)):
            if torch.Tag.inplace_view in func.tags or not isinstance(written[0], AbsentTensor):
                refuse_bypass(f"the in-place operation {func}", first.origin)
            return written[0]
        try:
            result = _infer(func, _describe(args), _describe(tuple(kwargs.items())))
        except RuntimeError as error:
            refuse_bypass(f"{func} ({str(error).splitlines()[0]})", first.origin)
        device = kwargs.get("device") or first.device
        with torch.inference_mode(first.is_inference()):  # a view must match its base
            return _build(result, lambda spec: cls(spec, device, first.origin))


class _Constant(NamedTuple):
    kind: type  # 1 and 1.0 are equal as cache keys, but promote differently
    value: Any


def _describe(value: Any) -> Any:
    """Return a hashable description of an operator's arguments or results."""
    if isinstance(value, Tensor):
        return TensorSpec(value.shape, value.dtype)
    if isinstance(value, (tuple, list)):
        return tuple(map(_describe, value))
    return _Constant(type(value), value)


def _build(description: Any, make: Callable[[TensorSpec], Tensor]) -> Any:
    """Invert ``_describe``, creating the tensors with ``make``."""
    if isinstance(description, TensorSpec):
        return make(description)
    if isinstance(description, _Constant):
        return torch.device("meta") if description.kind is torch.device else description.value
    return tuple(_build(item, make) for item in description)


@functools.lru_cache(maxsize=16384)
def _infer(operator: Any, args: Any, kwargs: Any) -> Any:
    """Describe an operator's results. Many meta kernels are slow Python code, hence the cache."""
    args, kwargs = _build(
        (args, kwargs), lambda spec: torch.empty(spec.shape, dtype=spec.dtype, device="meta")
    )
    return _describe(operator(*args, **dict(kwargs)))
