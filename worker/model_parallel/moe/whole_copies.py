"""Finds a moving average that has all experts, of a model that has only this rank's.

Updating it raises an error of torch wherever the shapes differ. But torch broadcasts a stack with
one expert, which moves all experts of the copy toward that one. No other write has this outcome,
so a few values of the copy tell it from a reference model or a teacher.
"""

from __future__ import annotations

import gc
import weakref
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.model_parallel.moe.experts import ExpertList

_CORNER: Final = 16  # rows and columns that are read of each expert
_TOLERANCE: Final = 0.1  # of the change, for rounding
_LEAST_COSINE: Final = 0.5  # with the rank's expert, which has trained meanwhile


class _Watch(NamedTuple):
    """One stack of a whole experts module, and the sharded modules that it may follow."""

    path: str
    initial: Tensor
    sharded: list[weakref.ref[nn.Module]]


_watches: Final[weakref.WeakKeyDictionary[nn.Module, _Watch]] = weakref.WeakKeyDictionary()


def watch_whole_copies(client: Client, kinds: set[type], sharded: list[Any]) -> None:
    """Check the other modules of the classes ``kinds``, which ``sharded`` had until now."""
    is_listed = any(isinstance(experts, ExpertList) for experts in sharded)
    singles = [experts for experts in sharded if len(experts.sharding.local_experts) == 1]
    if not (is_listed or singles):
        return
    for whole in gc.get_referrers(*kinds):
        if type(whole) not in kinds:
            continue
        if isinstance(whole, ExpertList):  # its parameters would be paired by their positions
            client.warn_of_result_once(
                "another model has a list of experts that is not sharded. If it is a moving "
                "average of this one, shard it too, or its experts would follow the wrong ones"
            )
        else:
            _watch_module(whole, singles)


def _watch_module(whole: nn.Module, singles: list[nn.Module]) -> None:
    for path, stack in whole.named_parameters():
        if not _is_stack(stack) or len(stack) < 2:
            continue
        if whole not in _watches:
            whole.register_forward_pre_hook(_check_forward)
            whole.register_state_dict_pre_hook(_check_saving)
        _watches[whole] = _Watch(path, _read_samples(stack), list(map(weakref.ref, singles)))
        return


def _check_forward(whole: nn.Module, args: Any) -> None:
    if torch.compiler.is_compiling():
        return
    if all(parameter.is_cpu for parameter in whole.parameters()):  # a device would have to wait
        _check_module(whole)


def _check_saving(whole: nn.Module, prefix: str, keep_vars: bool) -> None:
    _check_module(whole)


def _check_module(whole: nn.Module) -> None:
    """Raise UsageError if all experts of a module have moved toward one expert of this rank."""
    if (watch := _watches.get(whole)) is None:  # a copy of the watched one
        return
    samples = _sample_stack(whole, watch.path)
    if samples is None or samples.shape != watch.initial.shape:
        return
    target = _find_common_target(watch.initial, samples)
    if target is None:
        return
    for reference in watch.sharded:
        own = _sample_stack(reference(), watch.path)
        if own is None or own.shape != target.shape:
            continue
        if torch.cosine_similarity(own, target) > _LEAST_COSINE:
            raise UsageError(
                f"all experts of an unsharded {type(whole).__name__} have moved toward the one "
                "expert that this rank holds of a sharded model",
                hint="call gradsum.moe.shard() for the moving average too, or copy the model "
                "after shard()",
            )


def _find_common_target(before: Tensor, after: Tensor) -> Tensor | None:
    """Return the row ``c`` if ``after`` is ``s * before + c`` for a number ``s``, and else None."""
    change = after - before
    spread = before - before[0]  # zero for equal experts, which then only shift
    spread -= spread.mean(0)
    rate = (change * spread).sum() / spread.square().sum().clamp(min=1e-30)
    shifts = change - rate * before
    target = shifts.mean(0, keepdim=True)
    bound = _TOLERANCE * change.norm()
    is_common = (shifts - target).norm() < bound
    return target if is_common and shifts.norm() > bound else None


def _is_stack(tensor: Tensor) -> bool:
    is_plain = type(tensor) is nn.Parameter and not tensor.is_meta
    return is_plain and tensor.is_floating_point() and tensor.dim() > 2


def _sample_stack(module: nn.Module | None, path: str) -> Tensor | None:
    stack = None if module is None else dict(module.named_parameters()).get(path)
    return _read_samples(stack) if stack is not None and _is_stack(stack) else None


def _read_samples(stack: Tensor) -> Tensor:
    corners = stack.detach()[:, :_CORNER, :_CORNER]
    return corners.flatten(1).to("cpu", torch.float64, copy=True)
