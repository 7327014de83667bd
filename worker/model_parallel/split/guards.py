"""Makes loading and saving the state dict of a split model either correct or an error."""

from __future__ import annotations

import functools
import inspect
import logging
import math
from collections.abc import Callable
from typing import Any, Final

import torch
from torch.nn import Module

from gradsum.errors import UsageError
from gradsum.strict import warn_of_result
from gradsum.worker.compat import patches
from gradsum.worker.compat.huggingface import HAS_ADAPTERS
from gradsum.worker.compat.modules import (
    get_buffer_dict,
    get_parameter_dict,
    get_save_hooks,
    get_unsaved_buffers,
)
from gradsum.worker.compat.stack import Variable, calling_module, read_variables
from gradsum.worker.steps.split_jobs import find_split_client
from gradsum.worker.steps.split_state import (
    SPLIT_HINT,
    SPLIT_KEY,
    find_split_state,
    list_split_state,
    list_split_tensors,
    split_modules,
)
from gradsum.worker.steps.state_entry import observe_state_dicts, patch_dcp
from gradsum.worker.tensors.anchors import find_tables
from gradsum.worker.tensors.foreign import (
    WHOLE_HINT,
    ForeignTensor,
    discard_values,
    is_foreign,
    is_hollow,
    warn_of_saved_part,
)
from gradsum.worker.tensors.holders import get_holders

_MARK: Final = "_gradsum_is_split"
_PLAIN: Final = torch.Tensor, torch.nn.Parameter, ForeignTensor
_ON_EACH_NODE: Final = Variable("accelerate.utils.other", "save", "save_on_each_node")


def guard_state_dicts(model: Module, rank: int) -> None:
    """Install the checks on a model that ``rank`` has only a part of. Call it after each split."""
    vars(model)[_MARK] = True
    for module in model.modules():
        if any(list_split_tensors(module)):
            split_modules.add(module)
            if _record_rows not in get_save_hooks(module).values():
                module.register_state_dict_post_hook(_record_rows)
                hook = functools.partial(_select_rows, rank)
                module.register_load_state_dict_pre_hook(hook)
    observe_state_dicts()
    _guard_saving()


def _guard_saving() -> None:
    patch_dcp()
    guard_save_pretrained()
    patches.SAFETENSORS_SAVE.install(_refuse_safetensors)
    patches.TORCH_SAVE.install(_check_torch_save)


@functools.cache
def watch_for_stage_files() -> None:
    """Call ``accept_stage_files`` once ``torch.load`` reads what may be a placeholder."""

    def inspect_storage(storage: Any, location: str) -> None:
        if storage.nbytes() <= 8 and storage.device.type == "cpu" and not any(storage.tolist()):
            accept_stage_files()

    # It must precede torch's own entries, and differ from all, since entries are sorted.
    torch.serialization.register_package(-7700, lambda _: None, inspect_storage)


def accept_stage_files() -> None:
    """Let a whole model load a stage's state dict, whose missing weights become foreign."""
    patches.STAGE_LOAD.install(_load_stage)


def _load_stage(
    original: Callable[..., Any],
    module: Module,
    state_dict: Any,
    prefix: str,
    local_metadata: dict[str, Any],
    *args: Any,
    **kwargs: Any,
) -> Any:
    entries = *get_parameter_dict(module).items(), *get_buffer_dict(module).items()
    for attribute, tensor in entries:
        key = prefix + attribute
        value = state_dict.get(key)
        if type(tensor) not in _PLAIN or not _is_placeholder(value, tensor) or get_holders(tensor):
            continue
        is_certain = is_foreign(value) or not value.numel()
        if not (is_certain or attribute in local_metadata.get(SPLIT_KEY, ())):
            # Only a dict that has lost its metadata may be a stage's.
            if "version" not in local_metadata and not value.is_meta and not value.any():
                _warn_of_expanded_zeros()
            continue
        if not is_foreign(tensor):
            discard_values(tensor, key)
            split_modules.add(module)
            _guard_saving()
        state_dict[key] = tensor.detach()
        if local_metadata.get("assign_to_params_buffers"):
            state_dict[key] = tensor
    return original(module, state_dict, prefix, local_metadata, *args, **kwargs)


@functools.cache
def _warn_of_expanded_zeros() -> None:
    warn_of_result(
        logging.getLogger("gradsum.worker"),
        "loading weights that are one expanded zero, which is how gradsum 0.2 saved those of other "
        "pipeline stages. If this is such a file, use the same cut. For one with all weights, %s",
        WHOLE_HINT,
    )


def _is_placeholder(value: Any, tensor: torch.Tensor) -> bool:
    """Return whether a state dict's value stands for a weight of another stage, in any release."""
    if type(value) not in _PLAIN or value.is_nested:
        return False
    if value.shape != tensor.shape:
        return bool(value.shape == (0, *(tensor.shape or [0])))
    return is_foreign(value) or (value.numel() > 1 and is_hollow(value))


def _check_torch_save(original: Callable[..., Any], obj: Any, *args: Any, **kwargs: Any) -> Any:
    """Warn of a file with one rank's part, and refuse one from which no job could resume."""
    caller = calling_module((__name__, "gradsum.worker.compat.", "torch._"))
    if caller.startswith(("gradsum.", "torch.")):
        return original(obj, *args, **kwargs)
    parts, client = list(list_split_state(obj)), find_split_client()
    label = next((part.label for part in parts if part.is_incomplete), None)
    is_adapter = caller.startswith(("peft.", "transformers.modeling_utils"))
    is_only_file = caller == _ON_EACH_NODE.module and not any(read_variables(_ON_EACH_NODE))
    if label and (is_only_file or is_adapter):
        name = label.partition("[")[0]
        raise UsageError(
            f"{caller.partition('.')[0]} would save only this rank's part of a split model, "
            f"without all of {name!r}",
            tensor=name,
            hint="call weights = gradsum.full_state_dict(model) on all ranks and save that, as in "
            f"save_pretrained(directory, state_dict=weights), or {SPLIT_HINT}",
        )
    size = client.session.size if client else math.inf
    if label or any(0 < len(part.ranks) < size for part in parts):
        warn_of_saved_part()
    return original(obj, *args, **kwargs)


def guard_save_pretrained() -> None:
    """Make transformers refuse to save a model that this rank has only a part of."""
    patches.SAVE_PRETRAINED.install(_save_pretrained)


def is_split(model: Module) -> bool:
    """Return whether this rank has only a part of ``model``, without communicating."""
    is_marked = any(
        _MARK in vars(m) or (m in split_modules and _record_rows in get_save_hooks(m).values())
        for m in model.modules()
    )
    return is_marked or any(map(is_foreign, model.parameters()))


def _refuse_safetensors(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    if label := find_split_state([args, kwargs]):
        raise UsageError(
            f"safetensors would save only this rank's part of a split model, such as {label}",
            hint=f"call gradsum.full_state_dict(model) on all ranks and save that, or {SPLIT_HINT}",
        )
    return original(*args, **kwargs)


def _record_rows(module: Module, state_dict: Any, prefix: str, metadata: dict[str, Any]) -> None:
    if module not in split_modules:  # a copy, possibly from another process
        split_modules.add(module)
        patch_dcp()
    metadata[SPLIT_KEY] = {name: holders.rows for name, _, holders in list_split_tensors(module)}


def _select_rows(
    rank: int, module: Module, state_dict: Any, prefix: str, metadata: dict[str, Any], *_: Any
) -> None:
    """Slice whole tensors, skip placeholders, and refuse slices that may be another rank's."""
    for attribute, tensor, holders in list_split_tensors(module):
        key = prefix + attribute
        value = state_dict.get(key)
        if rank not in holders.ranks:
            if attribute not in get_unsaved_buffers(module):
                state_dict[key] = tensor
        elif not isinstance(value, torch.Tensor):
            continue
        elif holders.rows is None:
            if _is_placeholder(value, tensor):
                raise UsageError(
                    f"the state dict holds only a placeholder for {key!r}",
                    tensor=key,
                    hint=f"load each rank's own state dict, or {SPLIT_HINT}",
                )
        elif value.shape[:1] == holders.rows[2:]:
            rows = value[holders.rows[0] : holders.rows[1]]
            state_dict[key] = rows.clone() if metadata.get("assign_to_params_buffers") else rows
        else:
            live = get_holders(value)
            saved = live.rows if live else metadata.get(SPLIT_KEY, {}).get(attribute)
            if saved != holders.rows:
                held = _format_rows(saved) if saved else f"{len(value)} unidentified rows"
                raise UsageError(
                    f"the state dict holds {held} of {key!r}, but rank {rank} holds "
                    f"{_format_rows(holders.rows)}",
                    tensor=key,
                    hint="load the full state dict or this rank's own (copy it with "
                    f"copy.deepcopy), or {SPLIT_HINT}",
                )


def _format_rows(rows: tuple[int, int, int]) -> str:
    return "rows {}:{} (of {})".format(*rows)


def _save_pretrained(original: Callable[..., Any], model: Module, *args: Any, **kwargs: Any) -> Any:
    is_partial = is_split(model) or find_tables(model.parameters())
    if is_partial and not getattr(model, HAS_ADAPTERS, False):
        given = inspect.signature(original).bind(model, *args, **kwargs).arguments.get("state_dict")
        if not given or find_split_state(given):
            raise UsageError(
                "save_pretrained() would save only this rank's part of a split model, and no "
                "rows of a hosted table",
                hint="call weights = gradsum.full_state_dict(model) on all ranks, then "
                "model.save_pretrained(directory, state_dict=weights) on rank 0",
            )
    return original(model, *args, **kwargs)
