"""``--override-backend``: creates gradsum's process groups where a script asks for NCCL or Gloo.

- The default group is replaced if it has the size of the job. Other groups are replaced if the
  default group was, so a script that names "gradsum" or calls ``init_node_group`` keeps its own.
- ``get_backend()`` names the backend that runs the other collectives, since scripts and libraries
  choose devices and code paths by it. ``group.name()`` is "gradsum".
- A worker stays in the job until it exits, since a script may create a second default group.
"""

from __future__ import annotations

import logging
import multiprocessing
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

import torch.distributed as dist

from gradsum.settings.table import Settings
from gradsum.worker.compat.c10d import BEFORE_TORCH_2_6, GroupRequest, rename_backend
from gradsum.worker.data_parallel.backend.devices import NAME
from gradsum.worker.data_parallel.backend.process_group import GradsumGroup, Join, Replacement
from gradsum.worker.exchange.default_device import set_default_device
from gradsum.worker.features.conflicts import ELASTIC, OVERRIDE, refuse, require_compatible

log = logging.getLogger(__name__)

_REPLACED: Final = frozenset(("nccl", "gloo", "undefined"))
_is_suspended: Final = ContextVar("is_suspended", default=False)


@contextmanager
def suspend_override() -> Iterator[None]:
    """Let torch create the backends that are named within the context."""
    token = _is_suspended.set(True)
    try:
        yield
    finally:
        _is_suspended.reset(token)


class BackendOverride:
    """The behavior of the patches that ``_gradsum_autoload`` applies."""

    def __init__(self, load_settings: Callable[[], Settings], join: Join) -> None:
        self._load_settings = load_settings
        self._join = join

    def rendezvous(self, original: Callable[..., Any], url: str, *args: Any, **kwargs: Any) -> Any:
        """Refuse a late worker of an elastic job, for which the other ranks would never come."""
        if url.startswith("env://") and not _is_suspended.get():
            settings = self._load_settings()
            if settings.launcher and (settings.world_size is None or settings.restart_count):
                refuse(OVERRIDE, ELASTIC)
        return original(url, *args, **kwargs)

    def create_group(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run torch's function that creates a group, with the backend "gradsum" if it applies."""
        request = GroupRequest(original, args, kwargs)
        if _is_suspended.get() or not self._should_replace(request):
            return original(*args, **kwargs)
        leave = None
        if request.is_default:
            client, leave = self._join(request.rank, request.size)
            require_compatible(OVERRIDE, client.features)
        if multiprocessing.parent_process() is None:  # a forked child runs no exit handlers
            leave = None
        group, store = request.create(NAME, Replacement(request.backend, request.options, leave))
        if isinstance(group, GradsumGroup):  # else this rank is not a member
            name = request.backend
            rename_backend(group, name if group.has_nccl else name.replace("nccl", "gloo"))
            has_cpu = "cpu" in name or (name == "undefined" and BEFORE_TORCH_2_6)
            if group.has_nccl and not has_cpu:
                set_default_device(group, "cuda")
        return group, store

    def _should_replace(self, request: GroupRequest) -> bool:
        backends = {pair.rpartition(":")[2] for pair in request.backend.split(",")}
        if dist.is_initialized():
            # A second default group reaches processes outside of the job, such as vLLM's.
            world: Any = dist.group.WORLD
            is_overridden = isinstance(world, GradsumGroup) and world.is_replacement
            is_foreign = request.is_default or request.is_for_compiler
            return is_overridden and not is_foreign and backends <= _REPLACED
        if NAME in backends or (request.size == 1 and multiprocessing.parent_process()):
            return False
        workers = self._load_settings().world_size or request.size
        if not backends <= _REPLACED:
            reason = "only NCCL and Gloo are replaced"
        elif request.size != workers:
            reason = f"its world size is {request.size}, and that of the job is {workers}"
        else:
            return True
        log.warning(
            "--override-backend leaves a %r process group alone: %s", request.backend, reason
        )
        return False
