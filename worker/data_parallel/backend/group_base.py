"""The methods of a process group that are not collectives: splitting, hooks, and what it refuses.

The group's C++ part has no store and runs no call, so torch's own versions of these would crash,
do nothing, or reach Gloo instead of NCCL.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Sequence
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup

from gradsum.errors import UsageError
from gradsum.worker.compat.c10d import (
    PrefixStore,
    Store,
    create_unregistered_group,
    find_hook_operation,
)
from gradsum.worker.compat.stack import is_called_by_split_group
from gradsum.worker.data_parallel.backend.devices import NAME
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.timeouts import read_timeout


class GroupBase(ProcessGroup):
    """The base class of ``GradsumGroup``.

    Attributes:
        device: The device to which torch would have bound this group, if any.
        stand_in: The group that dispatch modes see in its carried calls (dispatch_modes.py).
    """

    _backend: Any  # NCCL, or Gloo in a group without it

    def __init__(self, store: Store, rank: int, size: int, device: torch.device | None) -> None:
        super().__init__(rank, size)
        self.device = device
        self._store = store
        self._plain: Any = ProcessGroup(store, rank, size)
        self._gloo: Any = ProcessGroup(store, rank, size)
        self.stand_in: Any = ProcessGroup(store, rank, size)
        self._splits = itertools.count()
        self._hook_ids = itertools.count(-1, -1)  # torch counts upward
        self._pre_hooks: dict[int, Callable[[Any], None]] = {}
        self._post_hooks: dict[int, Callable[[Any], None]] = {}

    def getBackendName(self) -> str:
        return NAME

    def get_group_store(self) -> Store:
        return self._store

    @property
    def bound_device_id(self) -> torch.device | None:
        """The bound device. Only ``split_group``, which requires it, sees the default group's.

        Otherwise torch would split NCCL's communicator for each new group, and run barriers on it.
        """
        if is_called_by_split_group():
            return self.device
        return super().bound_device_id

    @bound_device_id.setter
    def bound_device_id(self, device: torch.device | None) -> None:
        vars(ProcessGroup)["bound_device_id"].fset(self, device)

    def split_group(
        self,
        ranks: Sequence[int],
        timeout: timedelta | None = None,
        opts: Any = None,
        group_name: str | None = None,
        group_desc: str | None = None,
        device_types: Sequence[torch.device] | None = None,
    ) -> ProcessGroup | None:
        """Create a group of some of this one's ranks, as ``new_group`` would. All ranks call it."""
        label = f"split:{next(self._splits)}:{ranks[0]}"
        if self.rank() not in ranks:
            return None
        backend = str(dist.get_backend(self))
        if device_types is not None and ":" in backend:
            kept = tuple(f"{device.type}:" for device in device_types)
            backend = ",".join(pair for pair in backend.split(",") if pair.startswith(kept))
        if opts is None and not isinstance(self._backend, dist.ProcessGroupGloo):
            opts = copy.deepcopy(self._backend.options)
        return create_unregistered_group(
            [dist.get_global_rank(self, rank) for rank in ranks],
            backend,
            PrefixStore(label, self._store),
            group_name or f"{self.group_name}:{label}",
            backend_options=opts,
            timeout=timeout or read_timeout(self._backend.options),
            group_desc=group_desc or f"{self.group_desc}:{label}",
        )

    @property
    def has_post_hooks(self) -> bool:
        return bool(self._post_hooks)

    def run_with_hooks(
        self,
        method: str,
        inputs: list[torch.Tensor],
        outputs: list[torch.Tensor],
        start: Callable[[], Any],
        *,
        is_async: bool,
        root: int = -1,
    ) -> Any:
        """Start a call that neither Gloo nor NCCL runs, between the group's hooks."""
        if not self._pre_hooks and not self._post_hooks:
            return start()
        name = find_hook_operation(method)
        both = {"name": name, "async_op": is_async, "op_id": next(self._hook_ids)}
        tensors = {"input_tensors": inputs, "output_tensors": outputs}
        for hook in list(self._pre_hooks.values()):
            hook(SimpleNamespace(**both, **tensors, root=root, device=None))
        work = start()
        for hook in list(self._post_hooks.values()):
            hook(SimpleNamespace(**both, work=work, group=None, window=None))
        return work


def _make_hook_method(name: str) -> Callable[..., None]:
    def call(self: GroupBase, hook_id: int, hook: Callable[[Any], None] | None = None) -> None:
        hooks = self._pre_hooks if name.endswith("pre_hook") else self._post_hooks
        for group in self._plain, self._gloo:
            getattr(group, name)(hook_id, *([] if hook is None else [hook]))
        if hook is None:
            hooks.pop(hook_id, None)
        else:
            hooks[hook_id] = hook

    return call


def _make_backend_attribute(name: str) -> property:
    return property(lambda self: getattr(self._backend, name))


def _make_refusal(name: str) -> Callable[..., Any]:
    @raises_runtime_errors
    def refuse(self: GroupBase, *args: Any, **kwargs: Any) -> NoReturn:
        raise UsageError(
            f"{name}() is not supported, since the ranks of gradsum's process groups are fixed",
            hint="use new_group(), or an elastic job for ranks that come and go (docs/elastic.md)",
        )

    return refuse


def _add_members(make: Callable[[str], Any], names: str) -> None:
    """Define those of the names that this version of torch has."""
    for name in names.split():
        if hasattr(ProcessGroup, name):
            setattr(GroupBase, name, make(name))


_add_members(_make_hook_method, "register_pre_hook unregister_pre_hook")
_add_members(_make_hook_method, "register_post_hook unregister_post_hook")
_add_members(_make_backend_attribute, "supports_window new_window supports_abort_hooks")
_add_members(_make_backend_attribute, "register_abort_hook unregister_abort_hook")
_add_members(_make_refusal, "merge_remote_group get_reconfigure_handle reconfigure")
_add_members(lambda name: False, "supports_reconfigure")
