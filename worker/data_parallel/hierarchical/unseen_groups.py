"""Finds out whether a model's passes use NCCL groups whose calls gradsum's backend does not see.

Torch counts the collectives of each group. Nothing tells when a backward pass begins, so all calls
since the forward pass count. That also foretells most collectives of the backward pass.
"""

from __future__ import annotations

import functools
import weakref
from typing import Any, Final

import torch
import torch.distributed as dist

from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.compat.dynamo import untraced


def has_nccl(group: dist.ProcessGroup | None) -> bool:
    """Return whether a process group, by default the world, runs CUDA tensors on NCCL."""
    group = group or dist.group.WORLD
    if getattr(group, "has_nccl", False):
        return True
    try:
        return "nccl" in str(dist.get_backend_config(group))
    except TypeError, ValueError:  # a group that was built by hand is not in torch's registry
        return False


def is_seen(group: Any) -> bool:
    """Return whether a process group has gradsum's backend, which notes each of its calls."""
    return hasattr(group, "has_nccl")


class _Transfers:
    """Counts this process's sends and receives of GPU tensors, which torch leaves out.

    Attributes:
        count: Their number so far, or None if this torch does not let them be watched.
    """

    def __init__(self) -> None:
        self.count: int | None = 0
        try:
            self._library = torch.library.Library("c10d", "IMPL")
            for name in "send", "recv_":
                kernel = functools.partial(self._forward, getattr(torch.ops.c10d, name).default)
                self._library.impl(name, kernel, "BackendSelect", with_keyset=True)
        except AttributeError, RuntimeError, TypeError:
            self.count = None

    @untraced
    def _forward(self, operator: Any, keys: Any, tensors: list[torch.Tensor], *args: Any) -> Any:
        if self.count is not None and any(tensor.is_cuda for tensor in tensors):
            self.count += 1
        return operator.redispatch(keys.remove(keys.highestPriorityTypeId()), tensors, *args)


_watch_transfers: Final = functools.cache(_Transfers)


def count_job_calls(size: int) -> int | None:
    """Return how many calls on GPUs this rank has made in groups of all ``size`` ranks.

    Ranks with equal counts are at the same place in the order of the script's NCCL calls. Returns
    None if that does not follow: after sends, receives or calls in a smaller group.
    """
    # imported when it is used: torch can be built without torch.distributed
    from gradsum.worker.compat.c10d import count_nccl_calls, list_process_groups

    total = 0
    for group in list_process_groups():
        if group.size() == 1 or not has_nccl(group):
            continue
        calls: int | None = None
        if is_seen(group):
            calls = group.gpu_calls
        elif _watch_transfers().count == 0:
            calls = count_nccl_calls(group)
        if calls is None or (calls and group.size() < size):
            return None
        total += calls
    return total


class UnseenGroups:
    """Watches this rank's unseen groups during the passes of one series.

    Attributes:
        exist: Whether there are any, apart from those of the models.
        are_used: Whether one has been used within a pass, or may have been.
    """

    def __init__(self) -> None:
        self.exist = False
        self.are_used = False
        self._own: weakref.WeakSet[Any] = weakref.WeakSet()
        self._own_calls = 0
        self._other_calls: int | None = None

    def begin_forward(self, group: Any) -> None:
        """Begin a pass of a model that has this process group."""
        self._own.add(group)
        if not is_in_backward():  # as with activation checkpointing
            self._other_calls = self._count_calls(of_models=False)

    def check_bucket(self, *, is_first: bool) -> None:
        """Look for calls before a bucket. DDP uses its own group, but not between two buckets."""
        if is_first or self.exist:
            self.check_pass()
        if self.exist and not self.are_used:
            earlier, self._own_calls = self._own_calls, self._count_calls(of_models=True)
            if not is_first and earlier != self._own_calls:
                self.are_used = True

    def check_pass(self) -> None:
        """Look for calls of the other groups since the forward pass."""
        calls = self._count_calls(of_models=False)
        if self._other_calls is None:  # the series was created within this pass
            self._other_calls = calls
        if calls != self._other_calls:
            self.are_used = True

    def _count_calls(self, *, of_models: bool) -> int:
        # imported when it is used: torch can be built without torch.distributed
        from gradsum.worker.compat.c10d import count_nccl_calls, list_process_groups

        groups = [each for each in list_process_groups() if (each in self._own) == of_models]
        unseen = [it for it in groups if not is_seen(it) and it.size() > 1 and has_nccl(it)]
        if not of_models:
            self.exist = bool(unseen)
        counts = list(map(count_nccl_calls, unseen))
        if unseen and not of_models:
            counts.append(_watch_transfers().count)
        if None in counts:
            self.are_used = True
        return sum(filter(None, counts))
