"""Records the calls of frozen blocks instead of running them.

The arguments of all blocks are then known before the cache is consulted. Each recorded call returns
a placeholder that computes its value if anything other than the next block uses it.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.nn import Module

from gradsum.worker.compat.autograd import is_forward_ad_enabled
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.freezing.effects import undo_effects
from gradsum.worker.freezing.fingerprint import CONSTANTS, Uncacheable, is_plain
from gradsum.worker.model_parallel.pipeline.placeholders import iter_tensors


class DeferredTensor(Tensor):
    """An output that has not been computed. Its first use turns it into an ordinary tensor."""

    compute: Callable[[], Tensor]

    def materialize(self: Any) -> None:
        """Compute the value, and become a plain tensor."""
        self.__class__ = Tensor
        self.data = vars(self).pop("compute")()

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        for tensor in iter_tensors((args, kwargs)):
            if isinstance(tensor, DeferredTensor):
                tensor.materialize()
        return func(*args, **kwargs or {})


class Slot(NamedTuple):
    """Stands for a tensor argument by its position in ``Recording.tensors``."""

    position: int


class Call(NamedTuple):
    """A block's forward method and its arguments by name, apart from the hidden state."""

    forward: Callable[..., Any]
    hidden_name: str
    positional: list[str]
    arguments: dict[str, Any]

    def run(self, hidden: Tensor, tensors: Sequence[Tensor]) -> Any:
        """Run the block, taking its other tensor arguments from ``tensors``."""
        kwargs = {name: _fill(value, tensors) for name, value in self.arguments.items()}
        kwargs[self.hidden_name] = hidden
        args = [kwargs.pop(name) for name in self.positional]
        return self.forward(*args, **kwargs)


class Recording:
    """A chain of block calls in one forward pass.

    Args:
        layouts: the length of the tuple that each kind of call returns, or 0 for a bare tensor.
            A string gives the reason why it is unsupported. Unknown kinds are tried and added.

    Attributes:
        tensors: copies of the first block's input and of all other tensor arguments.
        first_read: the number of blocks before the earliest placeholder that was used.
    """

    def __init__(self, layouts: dict[str, int | str]) -> None:
        self.calls: list[Call] = []
        self.tensors: list[Tensor] = []
        self.kind = ""
        self.first_read: int | None = None
        self.numerics: tuple[Any, ...] = ()
        self._layouts = layouts
        self._originals: list[tuple[Tensor, int]] = []
        self._outputs: list[Tensor] = []
        self._placeholders: list[weakref.ref[DeferredTensor]] = []

    def append(self, block: Module, forward: Any, args: Any, kwargs: dict[str, Any]) -> None:
        """Record a call, or raise Uncacheable."""
        names = list_parameters(type(block).forward)
        positional = [names[i] if i < len(names) else str(i) for i in range(len(args))]
        arguments = dict(zip(positional, args, strict=True), **kwargs)
        hidden_name = next(iter(positional or names), "")
        hidden = arguments.pop(hidden_name, None)
        if _is_checkpointed():
            raise Uncacheable("it runs under activation checkpointing, which it does not need")
        if not self.calls:
            if not isinstance(hidden, Tensor) or hidden.dim() < 2 or not hidden.numel():
                raise Uncacheable("its first argument is not a batch of samples")
            self._capture(hidden)
            self.numerics = _read_numerics(hidden.device.type)
        elif type(hidden) is not DeferredTensor or hidden is not self._placeholders[-1]():
            raise Uncacheable("its input is not the output of the previous block")
        elif self.numerics != _read_numerics(self.numerics[0]):
            raise Uncacheable("autocast changes between the blocks")
        if type(block).__module__.startswith("transformers."):
            arguments.pop("num_items_in_batch", None)  # the Trainer passes it for the loss
        arguments = {name: self._capture(value) for name, value in arguments.items()}
        self.calls.append(Call(forward, hidden_name, positional, arguments))
        self.kind += repr(arguments)
        if self.kind not in self._layouts:
            self._layouts[self.kind] = self._find_layout(block)
        if isinstance(reason := self._layouts[self.kind], str):
            raise Uncacheable(reason)

    def pack(self, output: Tensor) -> Any:
        """Return ``output`` in the structure that the last recorded block returns."""
        length = int(self._layouts[self.kind])
        return (output, *[None] * (length - 1)) if length else output

    def defer(self) -> Tensor:
        """Return a placeholder for the output of the last recorded block."""
        placeholder = cast("DeferredTensor", self.tensors[0].new_empty(0))
        placeholder.__class__ = DeferredTensor
        placeholder.compute = functools.partial(self._read, len(self.calls))
        self._placeholders.append(weakref.ref(placeholder))
        return placeholder

    def materialize(self) -> None:
        """Compute the placeholders that are still referenced."""
        for reference in self._placeholders:
            if isinstance(placeholder := reference(), DeferredTensor):
                placeholder.materialize()

    def run(self, tensors: Sequence[Tensor], start: int = 0) -> Tensor:
        """Run the blocks from ``start`` on other tensors, the first being the hidden state."""
        hidden = tensors[0].clone()
        for call in self.calls[start:]:
            hidden = _unpack(call.run(hidden, tensors))
        return hidden

    def _read(self, depth: int) -> Tensor:
        self.first_read = min(depth, self.first_read or depth)
        return self._compute(depth)

    def _compute(self, depth: int) -> Tensor:
        outputs = self._outputs = self._outputs or [self.tensors[0]]
        device, dtype = self.numerics[:2]
        with torch.autocast(device, dtype, enabled=dtype is not None):
            for call in self.calls[len(outputs) - 1 : depth]:
                outputs.append(_unpack(call.run(outputs[-1], self.tensors)))
        return outputs[depth]

    def _find_layout(self, block: Module) -> int | str:
        """Try the last call, undo its effects, and return its layout or why it cannot be cached."""
        depth, copies = len(self.calls) - 1, [tensor.clone() for tensor in self.tensors]
        hidden = self._compute(depth).clone() if depth else copies[0]
        with undo_effects(block, hidden.device) as effects:
            output = self.calls[-1].run(hidden, copies)
        first, *rest = output if type(output) is tuple and output else (output,)
        if type(first) is not Tensor or not is_plain(first) or any(x is not None for x in rest):
            return "it does not return exactly one tensor"
        if first.requires_grad:
            return "its output requires gradients"
        if not all(map(torch.equal, copies, self.tensors, strict=True)):
            return "it modifies its arguments"
        return effects[0] if effects else len(output) if type(output) is tuple else 0

    def _capture(self, value: Any) -> Any:
        """Replace the tensors in an argument with slots."""
        if type(value) in CONSTANTS:
            return value
        if type(value) is tuple:
            return tuple(map(self._capture, value))
        if not isinstance(value, Tensor) or not is_plain(value):
            name = type(value).__name__
            hint = "; set use_cache=False" if "Cache" in name else ""
            raise Uncacheable(f"it takes an argument of type {name}{hint}")
        if value.requires_grad and torch.is_grad_enabled():
            raise Uncacheable(
                "its input requires gradients; freeze the layers before it, and call "
                "disable_input_require_grads() on a Hugging Face model"
            )
        version = -1 if value.is_inference() else get_version(value)
        for position, (original, seen) in enumerate(self._originals):
            is_same = position and original is value and seen == version
            if is_same and (version >= 0 or torch.equal(value, self.tensors[position])):
                return Slot(position)
        self._originals.append((value, version))
        self.tensors.append(value.detach().clone())  # the model may modify it before it is used
        return Slot(len(self.tensors) - 1)


@functools.cache
def list_parameters(forward: Callable[..., Any]) -> list[str]:
    """Return the names of a method's positional parameters, without ``self``."""
    parameters = inspect.signature(forward).parameters.values()
    return [p.name for p in parameters if p.kind <= p.POSITIONAL_OR_KEYWORD][1:]


def _fill(value: Any, tensors: Sequence[Tensor]) -> Any:
    if isinstance(value, Slot):
        return tensors[value.position]
    return tuple(_fill(item, tensors) for item in value) if type(value) is tuple else value


def _unpack(output: Tensor | tuple[Tensor, ...]) -> Tensor:
    return output[0] if isinstance(output, tuple) else output


def _read_numerics(device: str) -> tuple[Any, ...]:
    """Return the device type, the autocast dtype, and the precision of float32 products."""
    autocast = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else None
    backends: Any = torch.backends
    if hasattr(backends, "fp32_precision"):
        owners = backends.cuda.matmul, backends.cudnn.conv, backends.mkldnn.matmul
        return device, autocast, *(owner.fp32_precision for owner in owners)
    return device, autocast, torch.get_float32_matmul_precision(), backends.cudnn.allow_tf32


def _is_checkpointed() -> bool:
    """Return whether the caller is inside an autograd.Function or saved tensor hooks."""
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks("hooks are active"):
            return not (is_forward_ad_enabled() or torch.is_inference_mode_enabled())
    except RuntimeError:
        return True
