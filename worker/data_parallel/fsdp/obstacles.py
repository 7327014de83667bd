"""Decides whether a sum of FSDP2 must block, because something may read it unnoticed."""

from __future__ import annotations

from typing import Any, Final

import torch

from gradsum.worker.compat.autograd import has_accumulation_hooks
from gradsum.worker.compat.fsdp import get_local_shard, list_parts, list_shards
from gradsum.worker.compat.stack import Conversion, Origin, find_fsdp_conversion
from gradsum.worker.data_parallel.fsdp.guarded_gradients import has_aliases
from gradsum.worker.data_parallel.fsdp.late_sums import only_stores_views
from gradsum.worker.data_parallel.slow_paths import WRAPPED_ALL_REDUCE

UNKNOWN: Final = f"gradsum does not know how FSDP2 of torch {torch.__version__} uses them"


def describe_scatter(origin: Origin, group: Any) -> Conversion:
    """Return what happens to the result of the running reduce-scatter of FSDP2 on ``group``."""
    return find_fsdp_conversion()._replace(
        is_scatter=True, is_wrapped=origin.is_wrapped, has_group_hooks=group.has_post_hooks
    )


def find_obstacle(module: Any, buffer: torch.Tensor, conversion: Conversion) -> str:
    """Return why a sum is needed at once, or "" if it can be added to the gradients later."""
    if conversion.is_scatter and (conversion.is_wrapped or conversion.is_custom):
        return "the script wraps or replaces FSDP2's reduce-scatter, and may read it"
    if conversion.is_wrapped:
        return WRAPPED_ALL_REDUCE
    if conversion.has_group_hooks:
        return "FSDP2's process group has a hook that may read each reduce-scatter"
    if conversion.missing:
        return UNKNOWN
    if conversion.is_scatter and conversion.has_all_reduce:
        return "HSDP passes each reduce-scatter to an all-reduce or a partial sum"
    parts = list_parts(module, buffer, conversion)
    shards = [part.parameter for part in parts]
    if not shards or not all(shard.requires_grad for shard in shards):
        return UNKNOWN
    if conversion.has_hook:
        return "FSDP2 passes them to the hook of set_all_reduce_hook()"
    if any(get_local_shard(shard).device != buffer.device for shard in shards):
        return "FSDP2 offloads the gradients to the CPU"
    if any(map(has_accumulation_hooks, shards)):
        return "a parameter of FSDP2 has a hook from register_post_accumulate_grad_hook()"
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
