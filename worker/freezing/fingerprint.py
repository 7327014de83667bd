"""Hashes a block's code, configuration and weights, and rejects blocks that cannot be skipped."""

from __future__ import annotations

import contextlib
import enum
import functools
import hashlib
import sys
import types
from collections.abc import Sequence
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import Module, Parameter

from gradsum.worker.compat import patches
from gradsum.worker.compat.fsdp import is_fsdp_wrapper
from gradsum.worker.compat.huggingface import (
    CHECKPOINT_FUNCTION,
    IS_INITIALIZED,
    OUTPUT_COLLECTOR,
    SOURCE_PATH,
)
from gradsum.worker.compat.modules import (
    COMPILED_CHILD,
    get_buffer_dict,
    get_child_dict,
    get_compiled_call,
    get_forward_hooks,
    get_forward_pre_hooks,
    get_parameter_dict,
    get_plain_call,
    list_global_forward_hooks,
)
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.data_parallel.optimizer.parameter_usage import Entrance, Exit, First
from gradsum.worker.freezing.hook import Hook
from gradsum.worker.freezing.outer_state import OuterState, has_own_slots, list_bound_values
from gradsum.worker.tensors.stream_copies import Download

CONSTANTS = frozenset({type(None), bool, int, float, str, bytes, slice, torch.dtype, torch.Size})
_IGNORED = {*vars(Module()), patches.MODULE_TRAIN.name, patches.BLOCK_CALL.name, IS_INITIALIZED}
_IGNORED |= {CHECKPOINT_FUNCTION, "gradient_checkpointing"}  # unused in eval mode
# gradsum's own hooks and their copies. They have done their work after one trial run.
_HARMLESS_HOOKS = First, Entrance, Exit, Hook, contextlib.nullcontext
# transformers writes these fields of a configuration when it loads, saves or first computes a loss.
_BOOKKEEPING = {SOURCE_PATH, "architectures", "problem_type", "transformers_version"}
# Stands for gradsum's version in all keys, so that an upgrade keeps the stored features.
_KEY_VERSION = "0.2.0"
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Uncacheable(Exception):
    """Gives the reason why a block has to run."""


class Interceptor(functools.partial[Any]):
    """Replaces a block's forward method, which is its last argument."""


class BlockState:
    """Everything that a block's output depends on, apart from its arguments.

    Args:
        memo: the objects that earlier blocks have described, such as a shared configuration.

    Attributes:
        description: the code and attributes of all submodules. It is equal across processes.
        tensors: their parameters, buffers and tensor attributes.
        unkeyed: the outer objects that the description covers only in part.
        is_causal: whether Hugging Face attention without a mask is causal, or None if unknown.
    """

    def __init__(self, block: Module, memo: dict[int, Any]) -> None:
        self.tensors: list[Tensor] = []
        self.unkeyed: list[Any] = []
        self._memo = memo
        self._causal: set[bool] = set()
        for hook in list_global_forward_hooks():
            if not str(getattr(hook, "__module__", "")).startswith("gradsum."):
                raise Uncacheable("a global forward hook is registered")
        self.description = self._describe(block)
        self.is_causal = self._causal.pop() if len(self._causal) == 1 else None
        self.versions = [(t.data_ptr(), t.is_inference() or get_version(t)) for t in self.tensors]

    def sum_weights(self) -> list[Tensor]:
        """Return checksums, which reveal the writes through ``.data`` that versions miss."""
        sums = []
        for tensor in self.tensors:
            data = tensor.reshape(-1).contiguous().view(torch.uint8)
            is_aligned = data.numel() and not (data.numel() % 8 or data.storage_offset() % 8)
            sums.append((data.view(torch.int64) if is_aligned else data).sum())
        return sums

    def compute_digest(self) -> bytes:
        """Return the SHA-256 hash of the description and of all tensors."""
        digest = hashlib.sha256(repr(self.description).encode())
        for tensor in self.tensors:
            digest.update(copy_to_host([tensor])[0].tobytes())
        return digest.digest()

    def _describe(self, value: Any) -> Any:
        kind = type(value)
        if kind in CONSTANTS:
            return value
        if isinstance(value, Tensor):
            if not is_plain(value) or value.requires_grad:
                raise Uncacheable("it holds a sharded, quantized or trainable tensor")
            self.tensors.append(value)
            return value.dtype, value.shape
        if isinstance(value, dict):
            return [(key, self._describe(item)) for key, item in value.items()]
        if isinstance(value, (tuple, list)):
            return [self._describe(item) for item in value]
        if id(value) not in self._memo:
            self._memo[id(value)] = len(self._memo), value  # keeps its id from being reused
            return self._describe_object(value)
        return "reference", self._memo[id(value)][0]

    def _describe_object(self, value: Any) -> Any:
        kind: type = type(value)
        if isinstance(value, Module):
            _check_module(value)
            state = vars(value)
            if "is_causal" in state and kind.__module__.startswith("transformers."):
                self._causal.add(state["is_causal"])
            keys = sorted(state.keys() - _IGNORED)
            own = {key: state[key] for key in keys if not key.startswith("_gradsum")}
            if isinstance(own.get("forward"), Interceptor):
                own["forward"] = own["forward"].args[-1]
                if own["forward"] == types.MethodType(type(value).forward, value):
                    del own["forward"]
            own.update(get_parameter_dict(value), **get_buffer_dict(value), **get_child_dict(value))
            return self._describe((kind, own))
        if isinstance(value, types.FunctionType):
            bound = self._describe((value.__code__, list_bound_values(value)))
            return bound, self._describe_outer_state(value)
        if isinstance(value, types.CodeType):
            return _describe_code(value)
        if isinstance(value, type):
            return _hash_class(value), self._describe_outer_state(value)
        if isinstance(value, types.MethodType):
            return self._describe((value.__func__, value.__self__))
        if isinstance(value, functools.partial):
            return self._describe((value.func, value.args, value.keywords))
        if isinstance(value, (types.BuiltinFunctionType, types.ModuleType)):
            return value.__name__
        if isinstance(value, (set, frozenset)):
            return sorted(repr(self._describe(item)) for item in value)
        if isinstance(value, torch.device):
            return value.type
        if isinstance(value, enum.Enum):
            return repr(value)
        if kind.__module__ == "numpy" and hasattr(value, "tolist"):
            return self._describe(value.tolist())
        if not hasattr(value, "__dict__"):
            raise Uncacheable(f"it has an attribute of type {kind.__name__}")
        if has_own_slots(kind):
            raise Uncacheable(f"it has an attribute of type {kind.__name__}, which has slots")
        if getattr(kind, "__slots__", ()):
            self.unkeyed.append(value)
        names = vars(value).keys() - _BOOKKEEPING
        state = {name: vars(value)[name] for name in sorted(names)}
        if isinstance(state.get("dtype"), torch.dtype):
            state["dtype"] = str(state["dtype"]).removeprefix("torch.")
        return self._describe((kind, state))

    def _describe_outer_state(self, root: Any) -> Any:
        outer = OuterState(root)
        if outer.is_assigned:
            raise Uncacheable("it assigns to a global or closure variable")
        if outer.reads_files:
            raise Uncacheable("it may read a file")
        if outer.hidden:
            raise Uncacheable(
                f"it reads an object of type {type(outer.hidden[0]).__name__}, whose contents the "
                "keys do not cover; keep these values in a tensor, or pass them as an argument"
            )
        self.unkeyed += outer.unkeyed
        return self._describe(outer.values)


def is_plain(tensor: Tensor) -> bool:
    """Return whether ``tensor`` is an ordinary dense tensor of real numbers."""
    return (
        type(tensor) in (Tensor, Parameter)
        and tensor.layout == torch.strided
        and not (tensor.is_meta or tensor.is_nested or tensor.is_quantized or tensor.is_complex())
    )


def has_compiled_call(module: Module) -> bool:
    """Return whether torch.compile has been applied to ``module`` itself."""
    call: Any = get_compiled_call(module)
    if isinstance(call, functools.partial):  # a pipeline stage wraps the original call
        call = call.args[-1]
    return bool(call and call != get_plain_call(module)) or COMPILED_CHILD in get_child_dict(module)


def couples_tokens(module: Module) -> bool:
    """Return whether ``module`` routes tokens that compete for capacity or go to other ranks."""
    state = vars(module)
    has_capacity = state.get("capacity_factor") or state.get("expert_capacity")
    return bool(has_capacity) or type(module).__module__.startswith(
        "gradsum.worker.model_parallel.moe"
    )


def copy_to_host(tensors: Sequence[Tensor]) -> list[NDArray[Any]]:
    """Return the bits of tensors as integer arrays, with one synchronization per device."""
    copies = Download(tensors).wait()
    return [t.view(_INTEGERS[t.element_size()]).numpy() for t in copies]


def _check_module(module: Module) -> None:
    if module.training:
        raise Uncacheable("it is in training mode; call eval() on it after model.train()")
    if couples_tokens(module):
        raise Uncacheable("the routing of its experts depends on the whole batch")
    if is_fsdp_wrapper(module):
        raise Uncacheable("it is sharded")
    if has_compiled_call(module):
        raise Uncacheable("it is compiled")
    for hook in (*get_forward_pre_hooks(module).values(), *get_forward_hooks(module).values()):
        if type(getattr(hook, "__self__", hook)) in _HARMLESS_HOOKS:
            continue
        # transformers leaves its recording hooks installed, and activates them for one pass.
        collector = getattr(hook, "__globals__", {}).get(OUTPUT_COLLECTOR)
        if collector is None:
            raise Uncacheable("it has a forward hook")
        if any(not key.startswith("_") for key in collector.get() or ()):
            raise Uncacheable("its hidden states, attentions or router logits are requested")


@functools.cache
def _hash_class(kind: type) -> bytes:
    parts: list[Any] = []
    for base in kind.__mro__:
        package = base.__module__.partition(".")[0]
        version = getattr(sys.modules.get(package), "__version__", None)
        parts += base.__qualname__, _KEY_VERSION if package == "gradsum" else version
        for name, value in vars(base).items() if base is not Module else ():
            while hasattr(value, "__code__") or isinstance(value, staticmethod):
                parts += name, _describe_code(getattr(value, "__code__", None))
                value = getattr(value, "__wrapped__", None)
            if type(value) in (bool, int, float) and not name.startswith("_"):
                parts += name, value
    return hashlib.sha256(repr(parts).encode()).digest()


def _describe_code(code: Any) -> Any:
    if isinstance(code, types.CodeType):
        return code.co_code, code.co_names, [_describe_code(item) for item in code.co_consts]
    return sorted(map(repr, code)) if isinstance(code, frozenset) else code
