"""Process groups and backends of torch.distributed. Some builds of torch cannot import this."""

from __future__ import annotations

import inspect
import re
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from operator import attrgetter
from typing import Any, Final, cast

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import AllgatherOptions as AllgatherOptions  # noqa: TID251
from torch._C._distributed_c10d import FileStore as FileStore  # noqa: TID251
from torch._C._distributed_c10d import HashStore as HashStore  # noqa: TID251
from torch._C._distributed_c10d import PrefixStore as PrefixStore  # noqa: TID251
from torch._C._distributed_c10d import Store as Store  # public, but not for type checkers  # noqa: TID251
from torch.distributed import ProcessGroup, distributed_c10d

from gradsum.worker.compat.missing import report_missing_names, resolve_private

WORK_QUERIES: Final = tuple(
    filter(re.compile(r"result|timeout|_get_\w+").fullmatch, vars(dist.Work))
)
"""The members of a Work that describe its call."""

_HOOK_NAMES: Final = {
    "all_gather_single": "ALLGATHER_BASE",
    "all_gather_single_coalesced": "ALLGATHER_INTO_TENSOR_COALESCED",
    "all_to_all_single": "ALLTOALL_BASE",
    "gather_into_tensor": "GATHER",
    "gather_single": "GATHER",
    "reduce_scatter_single": "REDUCE_SCATTER_BASE",
    "reduce_scatter_single_coalesced": "REDUCE_SCATTER_TENSOR_COALESCED",
}
"""The methods that hooks do not know by their own names."""

FLAT_COLLECTIVES: Final = ("_allgather_base", "_reduce_scatter_base")
get_all_gather, get_reduce_scatter = map(attrgetter, FLAT_COLLECTIVES)
get_default_store = resolve_private(lambda: distributed_c10d._get_default_store)
create_native_work = resolve_private(lambda: torch._C._distributed_c10d._create_work_from_future)  # noqa: TID251


class GroupRequest:
    """A call of the function of torch that creates every process group."""

    def __init__(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        signature = inspect.signature(function)
        self.function = function
        self.arguments = given = signature.bind(*args, **kwargs).arguments
        self.options = given.get("backend_options")
        self.backend = str(given["backend"]).lower()
        self.backends = {pair.rpartition(":")[2] for pair in self.backend.split(",")}
        self.name = str(given["group_name"])
        self.rank: int = given["group_rank"]
        self.size: int = given["group_size"]
        self.ranks: list[int] = given["global_ranks_in_group"]
        self.store: Store = given["store"]
        self.timeout: timedelta | None = given.get("timeout")
        self.is_default = not given["global_ranks_in_group"]
        self.is_reconfigurable = bool(given.get("enable_reconfigure"))
        self.is_for_compiler = given.get("pg_tag") == "pt2_compile_pg"
        """Whether Dynamo creates the group for itself. It requires a single device type."""

    def set_default_device(self, device: torch.device) -> None:
        """Set the call's ``device_id``, unless it has one."""
        self.arguments["device_id"] = self.arguments.get("device_id") or device

    def create_on(self, store: Store) -> Any:
        """Make the call with another store. Return the group and its store."""
        return self.function(**(self.arguments | {"store": store}))

    def create(self, backend: str, options: Any) -> Any:
        """Make the call with another backend and options. Return the group and its store."""
        changed = {"backend": dist.Backend(backend), "backend_options": options}
        return self.function(**(self.arguments | changed))


@report_missing_names("torch")
def list_process_groups() -> list[Any]:
    """Return the process groups that this rank belongs to."""
    world: Any = distributed_c10d._world
    return list(world.pg_map)


@report_missing_names("torch")
def rename_backend(group: Any, backend: str) -> None:
    """Set what ``get_backend`` and ``get_backend_config`` return, and ``new_group`` inherits."""
    world: Any = distributed_c10d._world
    name: Any = dist.Backend(backend)
    world.pg_map[group] = (name, world.pg_map[group][1])
    world.pg_backend_config[group] = str(dist.BackendConfig(name))


@report_missing_names("torch", "split_group")
def create_unregistered_group(
    ranks: list[int], backend: str, store: Store, name: str, **options: Any
) -> ProcessGroup:
    """Create a group that ``split_group`` will register. Only its members call this."""
    c10d: Any = distributed_c10d
    rank = ranks.index(dist.get_rank())
    # The name prefixes the store's keys, but torch derives it from counts that may differ by rank.
    store.set(f"name/{rank}", name)
    names = set(store.multi_get([f"name/{peer}" for peer in range(len(ranks))]))
    shared = name if len(names) == 1 else "split"
    create, world = c10d._new_process_group_helper, c10d._world
    group, _ = create(len(ranks), rank, ranks, dist.Backend(backend), store, shared, **options)
    c10d._unregister_process_group(shared)
    for tag in "", world.pg_to_tag[group]:
        world.tags_to_pg[tag].remove(group)
    recorder = getattr(world, "pg_flight_recorder_hooks", {}).pop(group, None)
    if hasattr(recorder, "remove"):
        recorder.remove()
    world.pg_group_ranks[group] = {peer: index for index, peer in enumerate(ranks)}
    group._set_group_name(name)
    return cast(ProcessGroup, group)


def find_hook_operation(method: str) -> Any:
    """Return the value by which the hooks of a process group know one of its methods."""
    name = _HOOK_NAMES.get(method, method.lstrip("_").upper())
    return getattr(torch._C._distributed_c10d.HookOpName, name)  # noqa: TID251


def find_backend_creator(name: str) -> Callable[[Any, Any], Any] | None:
    """Return the function with which torch creates a backend, or None if it has none."""
    backends: Any = dist.Backend
    backends._ensure_backend_registered(name)
    return getattr(backends._plugins.get(name.upper()), "creator_fn", None)


@report_missing_names("torch")
def register_backends(group: Any, gloo: Any, nccl: Any, other_device: str | None) -> None:
    """Give a process group NCCL for CUDA, unless that is None, and otherwise Gloo."""
    kinds = ProcessGroup.BackendType
    group._set_default_backend(kinds.GLOO)
    # Gloo must outlive the group. If torch freed both with the GIL held, it would wait
    # for a thread of Gloo that needs the GIL to free the tensors of its last collective.
    weakref.finalize(group, lambda backend: None, gloo).atexit = False
    group._register_backend(torch.device("cpu"), kinds.GLOO, gloo)
    cuda = (kinds.GLOO, gloo) if nccl is None else (kinds.NCCL, nccl)
    group._register_backend(torch.device("cuda"), *cuda)
    if other_device and other_device not in ("cpu", "cuda"):  # for barrier() and device_id=
        group._register_backend(torch.device(other_device), kinds.GLOO, gloo)


@report_missing_names("torch")
def share_name(group: Any, gloo: Any) -> None:
    """Give a group the name that Gloo stores, but no backend for real tensors."""
    group._register_backend(torch.device("meta"), ProcessGroup.BackendType.GLOO, gloo)


@report_missing_names("torch")
def create_gloo_options(host: str, timeout: timedelta) -> Any:
    """Return the options of a Gloo backend that listens on ``host``, with one thread."""
    kind: Any = dist.ProcessGroupGloo
    options = kind._Options()
    options._devices = [kind.create_device(hostname=host)]
    options._timeout, options._threads = timeout, 1
    return options


def create_lazy_gloo_options(interfaces: list[str], timeout: timedelta) -> Any:
    """Return options with which Gloo connects two ranks at their first message.

    Return None if torch cannot. Without ``interfaces``, Gloo uses the address of the host name.
    """
    kind: Any = dist.ProcessGroupGloo
    try:
        options = kind._Options()
        devices = [kind.create_device(interface=name, lazy_init=True) for name in interfaces]
        devices = devices or [kind.create_default_device(lazy_init=True)]
        options._devices, options._timeout, options._threads = devices, timeout, 2 * len(devices)
    except TypeError, AttributeError:
        return None
    return options


@report_missing_names("torch")
def set_default_timeout(backend: Any, timeout: timedelta) -> None:
    """Change the timeout of a Gloo backend's later calls."""
    backend._set_default_timeout(timeout)


def create_nccl_options(timeout: timedelta, given: Any = None) -> Any:
    """Return options of NCCL with this timeout: ``given`` if it is such options, or new ones."""
    kind: Any = dist.ProcessGroupNCCL.Options
    options = given if isinstance(given, kind) else kind()
    options._timeout = timeout
    return options


def create_nccl_backend(
    store: Store, rank: int, size: int, options: Any, device: torch.device | None
) -> Any:
    """Create an NCCL backend. In torch 2.16 it connects at once, on a guessed GPU without one."""
    kind: Any = dist.ProcessGroupNCCL
    if is_nccl2(kind):
        return kind(store, rank, size, options, device)
    return kind(store, rank, size, options)


def read_reduction(op: Any) -> tuple[str, Any]:
    """Return the name of a ReduceOp, and its factor: a number or tensor for PREMUL_SUM, else 1."""
    name = getattr(op, "op", op).name
    return name, op.__getstate__()[1] if name == "PREMUL_SUM" else 1.0


def unwrap_result(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor, or wait for the plain one if it is the result of a functional collective."""
    module = sys.modules.get("torch.distributed._functional_collectives")
    wrapper: Any = getattr(module, "AsyncCollectiveTensor", ())
    return wrapper.wait(tensor) if isinstance(tensor, wrapper) else tensor


def is_nccl2(kind: type) -> bool:
    """Return whether a class is the NCCL backend that "nccl" names."""
    return kind.__name__ == "ProcessGroupNCCL2"


def list_gpu_uuids() -> list[str] | None:
    """Return the UUIDs of this machine's GPUs without creating a context, if NVML knows them."""
    with suppress(OSError, AttributeError):  # there is no NVML, as with ROCm
        return torch.cuda._raw_device_uuid_nvml()
    return None


def count_nccl_calls(group: Any) -> int | None:
    """Return how many collectives a group has launched on NCCL, or None if it does not tell.

    Sends and receives are not counted.
    """
    try:
        return int(group._get_backend(torch.device("cuda"))._get_sequence_number_for_group())
    except AttributeError, RuntimeError:
        return None


def count_collectives(group: Any = None) -> int:
    """Return how many collectives a group or the default one has begun, or 0 if it cannot tell."""
    try:
        group = dist.group.WORLD if group is None else group
        return int(group._get_sequence_number_for_group())
    except AttributeError, RuntimeError:
        return 0
