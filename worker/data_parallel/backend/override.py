"""``--override-backend``: creates gradsum's process groups where a script asks for NCCL or Gloo.

- The default group is replaced if it has the size of the job. Other groups are replaced if the
  default group was, so a script that names "gradsum" or calls ``init_node_group`` keeps its own.
- ``get_backend()`` names the backend that runs the other collectives, since scripts and libraries
  choose devices and code paths by it. ``group.name()`` is "gradsum".
- Torch's other names for NCCL are replaced only where that is not refused, and in a subgroup only
  if the default group has the same name.
- With ``drop_in``, a group within one machine of several is not replaced.
- A worker stays in the job until it exits, since a script may create a second default group.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta
from typing import Any, Final

import torch.distributed as dist

from gradsum.errors import ConfigError, GradsumError, Refused
from gradsum.proto.address import parse_addresses
from gradsum.proto.control import Moved, StatusQuery, StatusReply
from gradsum.proto.transport.client import request as ask_coordinator
from gradsum.proto.transport.keys import keys_of
from gradsum.scheduler.members.admission import OTHER_SIZE
from gradsum.settings.table import Settings
from gradsum.system.summary_notes import Topic, add_notes
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.c10d import (
    BEFORE_TORCH_2_6,
    GroupRequest,
    find_backend_creator,
    rename_backend,
)
from gradsum.worker.data_parallel.backend.creation import Join, Replacement
from gradsum.worker.data_parallel.backend.devices import NAME, find_nccl_name
from gradsum.worker.data_parallel.backend.job_start import find_master_address
from gradsum.worker.data_parallel.backend.nccl_links import pass_on_device
from gradsum.worker.data_parallel.backend.process_group import GradsumGroup
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.script_store import needs_own_store, open_own_store
from gradsum.worker.exchange.default_device import set_default_device
from gradsum.worker.features.conflicts import (
    ELASTIC,
    OVERRIDE,
    PROCESS_GROUPS,
    find_conflict,
    refuse,
    require_compatible,
)
from gradsum.worker.session.global_session import default

log = logging.getLogger(__name__)

_REPLACED: Final = frozenset(("nccl", "gloo", "undefined"))
_NCCL_VARIANTS: Final = frozenset(("nccl2", "nccl-legacy", "nccl-lazy"))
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
        self._leave: Callable[[], None] | None = None  # of a join that no group has taken over

    def join_job(
        self, rank: int, size: int, timeout: timedelta | None
    ) -> tuple[Client, Callable[[], None] | None]:
        """Join the job for a new group, unless its rendezvous or the script has done so."""
        client, leave = self._join(rank, size, timeout)
        leave, self._leave = leave or self._leave, None
        return client, leave

    @raises_runtime_errors
    def locate_master(self, url: str, rank: int = -1, world_size: int = -1, **options: Any) -> None:
        """Set a missing MASTER_ADDR through the service. Takes the arguments of ``rendezvous``."""
        if not url.startswith("env://") or os.environ.get("MASTER_ADDR"):
            return
        settings = self._load_settings()
        own, size = settings.rank, settings.world_size
        if not (settings.launcher and settings.coordinator) or own is None or size is None:
            return
        if rank in (-1, own) and world_size in (-1, size):
            client, self._leave = self.join_job(own, size, options.get("timeout"))
            feature = OVERRIDE if settings.override_backend else PROCESS_GROUPS
            require_compatible(feature, client.features)
            os.environ["MASTER_ADDR"] = find_master_address(client.session)

    @raises_runtime_errors
    def rendezvous(self, original: Callable[..., Any], url: str, *args: Any, **kwargs: Any) -> Any:
        """Find torch's store. Refuse a late worker of an elastic job, for which no rank comes."""
        if url.startswith("env://") and not _is_suspended.get():
            settings = self._load_settings()
            if settings.launcher and (settings.world_size is None or settings.restart_count):
                refuse(OVERRIDE, ELASTIC)
            self.locate_master(url, *args, **kwargs)
        stores = original(url, *args, **kwargs)
        return open_own_store(stores) if needs_own_store(url) else stores

    @raises_runtime_errors
    def create_group(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run torch's function that creates a group, with the backend "gradsum" if it applies."""
        request = GroupRequest(original, args, kwargs)
        if _is_suspended.get() or not self._should_replace(request) or _stays_local(request):
            start = None if request.is_default else getattr(dist.group.WORLD, "job_start", None)
            pass_on_device(request)
            return request.create_on(start.isolate_store(request.store) if start else request.store)
        leave = None
        if request.is_default:
            try:
                client, leave = self.join_job(request.rank, request.size, request.timeout)
            except Refused as error:
                if OTHER_SIZE not in error.message or not _is_nested(self._load_settings()):
                    raise
                reason = f"a worker has started its ranks: {error.message}"
                _warn_not_replaced(request, reason, self._load_settings(), is_resized=True)
                return original(*args, **kwargs)
            require_compatible(OVERRIDE, client.features)
        if multiprocessing.parent_process() is None:  # a forked child runs no exit handlers
            leave = None
        group, store = request.create(NAME, Replacement(request.backend, request.options, leave))
        if isinstance(group, GradsumGroup):  # else this rank is not a member
            name = request.backend
            without_nccl = name.replace(find_nccl_name(name) or "nccl", "gloo")
            rename_backend(group, name if group.has_nccl else without_nccl)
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
            if not is_overridden or is_foreign:
                return False
            return backends <= _REPLACED | {find_nccl_name(dist.get_backend())}
        if NAME in backends or (request.size == 1 and multiprocessing.parent_process()):
            return False
        settings = self._load_settings()
        workers = settings.world_size or request.size
        variants = set(filter(find_backend_creator, backends & _NCCL_VARIANTS))
        is_resized = False
        if not backends <= _REPLACED | variants:
            reason = "only NCCL and Gloo are replaced"
        elif request.size != workers:
            reason = f"its world size is {request.size}, and that of the job is {workers}"
            is_resized = True
        else:
            reason = self._find_refusal(request, settings) if variants else ""
        if reason:
            _warn_not_replaced(request, reason, settings, is_resized=is_resized)
        return not reason

    def _find_refusal(self, request: GroupRequest, settings: Settings) -> str:
        """Return why replacing a default group would be refused, or "". This may join the job."""
        if request.is_reconfigurable:
            return "it has enable_reconfigure=True"
        if (settings.launcher and settings.world_size is None) or _is_known_elastic(settings):
            return "the job is elastic"
        try:
            client, self._leave = self.join_job(request.rank, request.size, request.timeout)
        except (ConfigError, Refused) as error:
            return error.message
        if find_conflict(OVERRIDE, client.features):
            return "the job is elastic"
        session = client.session
        if not all(session.gather("same ranks", request.rank == session.rank).values()):
            return "its ranks differ from those of the job"
        return ""


def _is_known_elastic(settings: Settings) -> bool:
    """Ask the coordinator without joining, since the script may join later with other settings."""
    if settings.drop_in or not settings.coordinator:
        return False
    try:
        first, *others = parse_addresses(settings.coordinator)
        query, keys = StatusQuery(1, settings.job), keys_of(settings, "admin")
        reply = ask_coordinator(first, query, settings.connect_timeout, keys, tuple(others))
    except GradsumError:  # this machine may lack the key; joining reports any other cause
        return False
    if isinstance(reply, StatusReply):
        return bool(reply.status.get("min_workers"))
    return isinstance(reply, Moved)  # only an elastic job has a standby


def _warn_not_replaced(
    request: GroupRequest, reason: str, settings: Settings, *, is_resized: bool
) -> None:
    """Say why a default group keeps its backend, here and at the end of the launcher's output."""
    remedy = ""
    if is_resized:
        launcher = "gradsum run" if settings.drop_in else "the launcher"
        remedy = (
            '. If the script starts its ranks itself, as with mp.spawn, see "Keep your launcher" '
            f"in docs/reference/launchers.md, or let {launcher} start them with --nproc-per-node"
        )
    log.warning(
        "%s leaves a %r process group alone: %s; its sums are not encrypted, and do not use the "
        "service%s",
        "gradsum run" if settings.drop_in else "--override-backend",
        request.backend,
        reason,
        remedy,
    )
    add_notes(settings.node, Topic.KEPT_BACKEND, f"{reason}{remedy}")


def _stays_local(request: GroupRequest) -> bool:
    """Return whether torch is to create a subgroup, because it lies within one machine."""
    world: Any = dist.group.WORLD
    if request.is_default or world.job_start is None or default.client is None:
        return False
    is_available = world.has_nccl or not find_nccl_name(request.backend)
    is_drop_in = default.client.session.settings.drop_in
    return bool(is_drop_in and is_available and world.job_start.is_local(request.ranks))


def _is_nested(settings: Settings) -> bool:
    """Return whether a world size that the job has refused may be that of a worker's children."""
    env, size = os.environ, str(settings.world_size)
    is_overwritten = env.get("ROLE_WORLD_SIZE", size) != size
    if settings.launcher:
        return is_overwritten or "TORCHELASTIC_USE_AGENT_STORE" in env
    return settings.drop_in and (is_overwritten or env.get("GROUP_WORLD_SIZE") == "1")
