"""Decides whether a sum of FSDP2 must block, because something may read it unnoticed."""

from __future__ import annotations

from typing import Any, Final

import torch

from gradsum.worker.compat.autograd import has_accumulation_hooks
from gradsum.worker.compat.fsdp import get_local_shard, list_parts, list_shards
from gradsum.worker.compat.fsdp_reduce import NO_FUNCTION, find_fsdp_conversion
from gradsum.worker.compat.stack import NO_CONVERSION, Conversion, Origin
from gradsum.worker.data_parallel.fsdp.guarded_gradients import has_aliases
from gradsum.worker.data_parallel.fsdp.late_sums import only_stores_views
from gradsum.worker.data_parallel.slow_paths import WRAPPED_ALL_REDUCE

THIS_FSDP: Final = f"FSDP2 of torch {torch.__version__}"
OTHER_LAYOUT: Final = f"{THIS_FSDP} stores them in a way that gradsum does not know"
OTHER_VALUES: Final = f"{THIS_FSDP} computes other gradients from them than gradsum would"


def describe_missing(name: str) -> str:
    """Return the reason to block if torch lacks a name."""
    return f"gradsum cannot find {name} in {THIS_FSDP}"


def describe_hook() -> Conversion:
    """Return what happens to the buffer that FSDP2 has passed to gradsum's own all-reduce hook."""
    conversion = find_fsdp_conversion()
    if conversion.missing == NO_FUNCTION:  # the hook is public, so anything may call it
        return NO_CONVERSION
    return conversion._replace(has_hook=False)


def describe_scatter(origin: Origin, group: Any) -> Conversion:
    """Return what happens to the result of the running reduce-scatter of FSDP2 on ``group``."""
    return find_fsdp_conversion()._replace(
        is_scatter=True, is_wrapped=origin.is_wrapped, has_group_hooks=group.has_post_hooks
    )


def find_obstacle(module: Any, buffer: torch.Tensor, conversion: Conversion, objection: str) -> str:
    """Return why a sum is needed at once, or "" if it can be added to the gradients later.

    ``objection`` is what the module's rehearsal or trial has found, if anything.
    """
    if conversion.is_scatter and (conversion.is_wrapped or conversion.is_custom):
        return "the script wraps or replaces FSDP2's reduce-scatter, and may read it"
    if conversion.is_wrapped:
        return WRAPPED_ALL_REDUCE
    if conversion.has_group_hooks:
        return "FSDP2's process group has a hook that may read each reduce-scatter"
    if conversion.missing:
        return describe_missing(conversion.missing)
    if conversion.is_scatter and conversion.has_all_reduce:
        return "HSDP passes each reduce-scatter to an all-reduce or a partial sum"
    parts = list_parts(module, buffer, conversion)
    shards = [part.parameter for part in parts]
    if not shards or not all(shard.requires_grad for shard in shards):
        return OTHER_LAYOUT
    if conversion.has_hook:
        return "FSDP2 passes them to the hook of set_all_reduce_hook()"
    if any(get_local_shard(shard).device != buffer.device for shard in shards):
        return "FSDP2 offloads the gradients to the CPU"
    if any(map(has_accumulation_hooks, shards)):
        return "a parameter of FSDP2 has a hook from register_post_accumulate_grad_hook()"
    if objection:
        return objection
    if only_stores_views(buffer, parts, conversion.divisor):
        return ""
    if conversion.is_custom:
        return "the buffer of FSDP2's all-reduce belongs to a custom reduce-scatter"
    gradients = list_gradients(module)
    if buffer.is_complex() or not all(map(_is_plain, gradients)):
        return "FSDP2 adds them to gradients that are not contiguous DTensors of real numbers"
    if gradients and has_aliases(gradients):
        return (
            "the script holds an alias of a gradient to which FSDP2 adds them, such as the result "
            "of to_local() or detach(); delete it before backward()"
        )
    return ""


def list_gradients(module: Any) -> list[torch.Tensor]:
    """Return the gradients of the parameters that a module or a parameter group manages."""
    return [p.grad for _, p in list_shards(module) if p.grad is not None]


def _is_plain(gradient: torch.Tensor) -> bool:
    shard = get_local_shard(gradient)
    return shard is not gradient and type(shard) is torch.Tensor and shard.is_contiguous()
