"""The private attributes of ``nn.Module``, of ``torch.compile``'s wrapper and of ``DataLoader``."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any, Final

from torch.nn import Module
from torch.nn.modules import batchnorm
from torch.nn.modules import module as registry

from gradsum.worker.compat.missing import (
    make_getter,
    report_missing_names,
    resolve_private,
)

type _Getter = Callable[[Module], dict[Any, Any]]
_EXAMPLE: Final = Module()

BatchNorm = resolve_private(lambda: batchnorm._BatchNorm)
NormBase = resolve_private(lambda: batchnorm._NormBase)

PARAMETER_DICT: Final = "_parameters"
BUFFER_DICT: Final = "_buffers"
CHILD_DICT: Final = "_modules"
HOOK_DICTS: Final = "_hooks"  # a part of all their names
EXTRA_STATE: Final = "_extra_state"
COMPILED_CHILD: Final = "_orig_mod"

# Unlike named_children() and the like, these can be changed, and include None and tied entries.
get_parameter_dict: _Getter = make_getter(PARAMETER_DICT, _EXAMPLE)
get_buffer_dict: _Getter = make_getter(BUFFER_DICT, _EXAMPLE)
get_child_dict: _Getter = make_getter(CHILD_DICT, _EXAMPLE)
get_forward_hooks: _Getter = make_getter("_forward_hooks", _EXAMPLE)
get_forward_pre_hooks: _Getter = make_getter("_forward_pre_hooks", _EXAMPLE)
get_save_hooks: _Getter = make_getter("_state_dict_hooks", _EXAMPLE)
get_save_pre_hooks: _Getter = make_getter("_state_dict_pre_hooks", _EXAMPLE)
get_unsaved_buffers: Callable[[Module], set[str]] = make_getter(
    "_non_persistent_buffers_set", _EXAMPLE
)
get_plain_call: Callable[[Module], Any] = make_getter("_call_impl", _EXAMPLE)
get_compiled_call: Callable[[Module], Any] = make_getter("_compiled_call_impl", _EXAMPLE)

# Unlike the public method, this does not pass the module to the hook.
register_load_pre_hook: Callable[..., Any] = resolve_private(
    lambda: Module._register_load_state_dict_pre_hook
)


def plain_name(name: str) -> str:
    """Return a parameter's name without the prefix of torch.compile."""
    return name.replace(f"{COMPILED_CHILD}.", "")


def unwrap_compiled(module: Any) -> Any:
    """Return the module inside the wrapper of ``torch.compile``, or else ``module``."""
    return getattr(module, COMPILED_CHILD, module)


def is_compiled(module: Module) -> bool:
    """Return whether ``module`` is the result of ``torch.compile``, or was compiled in place."""
    is_wrapper = isinstance(getattr(module, COMPILED_CHILD, None), Module)
    return is_wrapper or getattr(module, "_compiled_call_impl", None) is not None


@report_missing_names("torch")
def list_global_forward_hooks() -> list[Any]:
    """Return the hooks that run before or after the forward pass of every module."""
    return [*registry._global_forward_pre_hooks.values(), *registry._global_forward_hooks.values()]


def calls_only_forward(module: Module) -> bool:
    """Return whether a call of ``module`` runs no hooks and no compiled code."""
    try:
        return not (
            (module._forward_pre_hooks or module._forward_hooks or module._compiled_call_impl)
            or (module._backward_pre_hooks or module._backward_hooks)
            or (registry._global_forward_pre_hooks or registry._global_forward_hooks)
            or (registry._global_backward_pre_hooks or registry._global_backward_hooks)
        )
    except AttributeError:  # a normal call is always right
        return False


@report_missing_names("torch")
def record_module_versions(state_dict: Any, model: Module) -> None:
    """Give an ``OrderedDict`` the metadata that ``model.state_dict()`` would have."""
    state_dict._metadata = {
        plain_name(f"{name}.")[:-1]: {"version": module._version}
        for name, module in model.named_modules()
    }


def copy_loader(loader: Any, batches: list[list[int]]) -> Any:
    """Return a copy of a ``DataLoader`` that loads these batches, with workers of its own."""
    loader = copy.copy(loader)
    vars(loader).update(batch_sampler=batches, _iterator=None, persistent_workers=False)
    return loader
