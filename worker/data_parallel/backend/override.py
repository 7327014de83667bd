"""Creates gradsum's process groups where a script asks for NCCL or Gloo.

- With ``--override-backend``, the default group is replaced if it has the size of the job. Other
  groups are replaced if the default group was.
- With keys, a group that spans machines is replaced also without that option, and also if the
  script has named "gradsum" for its default group. One that cannot be replaced is refused.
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
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final

import torch.distributed as dist

from _gradsum_autoload import encrypts_groups, is_helper
from gradsum.errors import ConfigError, GradsumError, Refused
from gradsum.proto.address import parse_addresses
from gradsum.proto.control import Moved, StatusQuery, StatusReply
from gradsum.proto.transport.client import request as ask_coordinator
from gradsum.proto.transport.keys import keys_of
from gradsum.scheduler.coordinator.members.admission import OTHER_SIZE
from gradsum.settings.table import Settings
from gradsum.system.summary_notes import Topic, add_notes
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.c10d import (
    GroupRequest,
    find_backend_creator,
    rename_backend,
)
from gradsum.worker.data_parallel.backend.creation import Join, Replacement
from gradsum.worker.data_parallel.backend.devices import NAME, find_nccl_name
from gradsum.worker.data_parallel.backend.job_start import find_master_address
from gradsum.worker.data_parallel.backend.nccl_links import pass_on_device
from gradsum.worker.data_parallel.backend.plain_groups import (
    Obstacle,
    create_on_one_machine,
    needs_encryption,
    refuse_group,
)
from gradsum.worker.data_parallel.backend.process_group import GradsumGroup
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.script_store import needs_own_store, open_own_store
from gradsum.worker.exchange.default_device import set_default_device
from gradsum.worker.exchange.places import identify_place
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

_OTHER_BACKEND: Final = Obstacle("only NCCL and Gloo are replaced", 'ask for "nccl" or "gloo"')
_OTHER_SUBGROUP: Final = Obstacle(
    "only Gloo and the default group's NCCL are replaced", "omit backend= in new_group()"
)
_COMPILER: Final = Obstacle(
    "torch.compile requires that backend for its own group",
    "set torch._dynamo.config.enable_compiler_collectives = False",
)
_SECOND_DEFAULT: Final = Obstacle(  # it reaches processes outside of the job, such as vLLM's
    "it is a second default group", "let the workers of only one machine be its members"
)
_HELPER: Final = Obstacle(
    "a child process of a worker creates it",
    "create it in the workers themselves, and let dcp.async_save() use a thread",
)
_LEFT: Final = Obstacle("the worker has left the job", "create it before gradsum.shutdown()")
_ELASTIC: Final = Obstacle(
    "the job is elastic", "call gradsum.torch.init_node_group() instead of init_process_group()"
)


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
        if _is_suspended.get() or NAME in request.backends:
            return _create_as_asked(request)
        if not request.is_default:
            is_overridden = getattr(dist.group.WORLD, "is_replacement", False)
            return _create_subgroup(request, is_wanted=is_overridden and not _stays_local(request))
        if dist.is_initialized():
            return self._keep_default_group(request, _SECOND_DEFAULT)
        if request.size == 1 and multiprocessing.parent_process():
            return _create_as_asked(request)
        settings = self._load_settings()
        is_tentative = bool(request.backends & _NCCL_VARIANTS)
        obstacle = self._find_obstacle(request, settings, is_tentative=is_tentative)
        if obstacle is not None:
            return self._keep_and_warn(request, obstacle, settings)
        try:
            client, leave = self.join_job(request.rank, request.size, request.timeout)
        except Refused as error:
            if OTHER_SIZE not in error.message or not _is_nested(settings):
                raise
            reason = f"a worker has started its ranks: {error.message}"
            return self._keep_and_warn(request, _describe_own_ranks(reason, settings), settings)
        require_compatible(OVERRIDE, client.features)
        if multiprocessing.parent_process() is None:  # a forked child runs no exit handlers
            leave = None
        return _create_replacement(request, leave)

    @raises_runtime_errors
    def encrypt_group(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Like ``create_group``, but replace only a group that spans machines, to encrypt it."""
        request = GroupRequest(original, args, kwargs)
        if _is_suspended.get() or NAME in request.backends:
            return _create_as_asked(request)
        if not request.is_default:
            return _create_subgroup(request, is_wanted=False)
        if is_helper() or (default.client is None and multiprocessing.parent_process()):
            return self._keep_default_group(request, _HELPER)
        if dist.is_initialized():
            return self._keep_default_group(request, _SECOND_DEFAULT)
        if default.client is None and default.settings is not None:
            return self._keep_default_group(request, _LEFT)
        if request.size == 1 or not self._requires_encryption():
            return _create_as_asked(request)
        settings = self._load_settings() if default.client is None else _read_joined_settings()
        if obstacle := self._find_obstacle(request, settings, is_tentative=True):
            return self._keep_default_group(request, obstacle)
        self._leave = None  # the script has not asked that this group's end leave the job
        places = default.get().session.gather("machines of the group", identify_place())
        if len(set(places.values())) == 1:
            return _create_as_asked(request)
        return _create_replacement(request, None)

    def _requires_encryption(self) -> bool:
        """Return whether this process belongs to a job with keys that may have several machines."""
        if is_helper() or default.settings is not None:
            return encrypts_groups()
        return self._load_settings().encrypts and os.environ.get("GROUP_WORLD_SIZE") != "1"

    def _keep_default_group(self, request: GroupRequest, obstacle: Obstacle) -> Any:
        """Create a default group with its own backend, unless that would send plain text."""
        create = partial(_create_as_asked, request)
        if not self._requires_encryption():
            return create()
        if request.backend == "mpi" and _has_remote_ranks(self._load_settings()):
            refuse_group(request.backend, obstacle)  # it has all ranks of mpirun, and no store
        return create_on_one_machine(request, obstacle, create)

    def _keep_and_warn(self, request: GroupRequest, obstacle: Obstacle, settings: Settings) -> Any:
        """Say why a default group keeps its backend, here and in the launcher's summary."""
        log.warning(
            "%s leaves a %r process group alone: %s; its sums do not use the service; %s",
            "gradsum run" if settings.drop_in else "--override-backend",
            request.backend,
            *obstacle,
        )
        add_notes(settings.node, Topic.KEPT_BACKEND, "; ".join(obstacle))
        return self._keep_default_group(request, obstacle)

    def _find_obstacle(
        self, request: GroupRequest, settings: Settings, *, is_tentative: bool
    ) -> Obstacle | None:
        """Return why the first default group cannot be replaced, if so.

        Args:
            is_tentative: Whether to find out now what would refuse the replacement later.
        """
        variants = set(filter(find_backend_creator, request.backends & _NCCL_VARIANTS))
        if not request.backends <= _REPLACED | variants:
            return _OTHER_BACKEND
        workers = settings.world_size or request.size
        if request.size != workers:
            reason = f"its world size is {request.size}, and that of the job is {workers}"
            return _describe_own_ranks(reason, settings)
        return self._find_refusal(request, settings) if is_tentative else None

    def _find_refusal(self, request: GroupRequest, settings: Settings) -> Obstacle | None:
        """Return why replacing a default group would be refused, if so. This may join the job."""
        if request.is_reconfigurable:
            return Obstacle("it has enable_reconfigure=True", "omit that argument")
        if (settings.launcher and settings.world_size is None) or _is_known_elastic(settings):
            return _ELASTIC
        try:
            client, self._leave = self.join_job(request.rank, request.size, request.timeout)
        except (ConfigError, Refused) as error:
            return Obstacle(error.message, error.hint or "see gradsum doctor")
        if find_conflict(OVERRIDE, client.features):
            return _ELASTIC
        session = client.session
        if not all(session.gather("same ranks", request.rank == session.rank).values()):
            return Obstacle("its ranks differ from those of the job", "pass rank=gradsum.rank()")
        return None


def _create_subgroup(request: GroupRequest, *, is_wanted: bool) -> Any:
    """Replace a subgroup if that is wanted and possible, or if its calls must be encrypted."""
    is_needed = not is_helper() and needs_encryption(request.ranks)
    if not is_wanted and not is_needed:
        return _create_as_asked(request)
    if request.is_for_compiler:
        obstacle = _COMPILER
    elif not request.backends <= _REPLACED | {find_nccl_name(dist.get_backend())}:
        obstacle = _OTHER_SUBGROUP
    elif default.client is None and not is_wanted:
        obstacle = _LEFT
    else:
        return _create_replacement(request, None)
    if is_needed and request.backend != "fake":
        refuse_group(request.backend, obstacle)
    return _create_as_asked(request)


def _create_as_asked(request: GroupRequest) -> Any:
    """Create a group with the backend that the script has named."""
    start = None if request.is_default else getattr(dist.group.WORLD, "job_start", None)
    pass_on_device(request)
    return request.create_on(start.isolate_store(request.store) if start else request.store)


def _create_replacement(request: GroupRequest, leave: Callable[[], None] | None) -> Any:
    """Create a group with the backend "gradsum", under the name of the one that it replaces."""
    group, store = request.create(NAME, Replacement(request.backend, request.options, leave))
    if isinstance(group, GradsumGroup):  # else this rank is not a member
        name = request.backend
        without_nccl = name.replace(find_nccl_name(name) or "nccl", "gloo")
        rename_backend(group, name if group.has_nccl else without_nccl)
        if group.has_nccl and "cpu" not in name:
            set_default_device(group, "cuda")
    return group, store


def _is_known_elastic(settings: Settings) -> bool:
    """Ask the coordinator without joining, since the script may join later with other settings."""
    if settings.drop_in or not settings.coordinator or default.client is not None:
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


def _describe_own_ranks(reason: str, settings: Settings) -> Obstacle:
    """Return the obstacle of a default group whose size is not that of the job."""
    launcher = "gradsum run" if settings.drop_in else "the launcher"
    return Obstacle(
        reason,
        'if the script starts its ranks itself, as with mp.spawn, see "Keep your launcher" '
        f"in docs/reference/launchers.md, or let {launcher} start them with --nproc-per-node",
    )


def _read_joined_settings() -> Settings:
    """Return the session's settings with the job's size, which the coordinator may have chosen."""
    session = default.get().session
    return replace(session.settings, world_size=session.size)


def _has_remote_ranks(settings: Settings) -> bool:
    """Return whether the launcher says that some workers are on other machines."""
    is_known = settings.origin("local_size") != "default"
    return is_known and settings.local_size < (settings.world_size or 0)


def _stays_local(request: GroupRequest) -> bool:
    """Return whether torch is to create a subgroup, because it lies within one machine."""
    world: Any = dist.group.WORLD
    if world.job_start is None or default.client is None:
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
