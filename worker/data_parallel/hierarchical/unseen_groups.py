"""Finds out whether a model's passes use NCCL groups whose calls gradsum's backend does not see.

Torch counts the collectives of each group. Nothing tells when a backward pass begins, so all calls
since the forward pass count. That also foretells most collectives of the backward pass.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch.distributed as dist

from gradsum.worker.compat.autograd import is_in_backward


def has_nccl(group: dist.ProcessGroup | None) -> bool:
    """Return whether a process group, by default the world, runs CUDA tensors on NCCL."""
    group = group or dist.group.WORLD
    if getattr(group, "has_nccl", False):
        return True
    try:
        return "nccl" in str(dist.get_backend_config(group))
    except (TypeError, ValueError):  # a group that was built by hand is not in torch's registry
        return False


def is_seen(group: Any) -> bool:
    """Return whether a process group has gradsum's backend, which notes each of its calls."""
    return hasattr(group, "has_nccl")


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
        if is_first:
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
        if None in counts:
            self.are_used = True
        return sum(filter(None, counts))
