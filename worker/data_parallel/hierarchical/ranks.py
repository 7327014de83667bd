"""Which ranks share a machine, and how they are found for ``GRADSUM_LOCAL=group``.

The ranks tell each other where they run, so this does not depend on what a launcher has set. All
ranks see the same data and reach the same result. Rules:

- Processes share a machine if there is no network link between them: see ``segment.machine``.
- The nodes of ``init_node_group`` count as machines, including those that may join later. This
  needs no gather.
- All machines have the same number of workers.
- Gloo sums on CPUs and NCCL on GPUs. Tensors of other devices go directly to the servers, and so
  do all if the ranks of a machine use both.
- Both meet in the store of torch's default process group, if that has the job's ranks. Otherwise
  they meet through the exchange, and the default group stays free for the script.
"""

from __future__ import annotations

import logging
import secrets
import socket
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple, Self

import torch
import torch.distributed as dist

from gradsum.errors import UsageError
from gradsum.proto.shm.segment import machine
from gradsum.ranges import format_ranges
from gradsum.worker.calls.client import Client
from gradsum.worker.features.conflicts import ELASTIC_RANKS, MACHINE_GROUPS, refuse
from gradsum.worker.features.nodes import Node
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors.accelerators import identify_gpu
from gradsum.worker.tensors.wire_bytes import SUMMABLE

if TYPE_CHECKING:
    from gradsum.worker.compat.c10d import Store

log = logging.getLogger(__name__)

SHARD_UNIT: Final = 8
"""NCCL is much slower unless a shard has a multiple of 16 bytes, as this many elements have."""

_REMEDY = "set GRADSUM_LOCAL=relay, or off, for all workers"


class RankLocation(NamedTuple):
    """Where a rank runs.

    Attributes:
        gpu: The ID of its GPU, or "" without a GPU or NCCL.
        ready: Whether torch.distributed is initialized with the job's ranks.
        token: A random string.
        unsupported: The type of its device, if neither Gloo nor NCCL can sum there.
        nonblocking: Its setting of this name.
    """

    machine: str
    host: str
    gpu: str
    ready: bool
    token: str
    unsupported: str = ""
    nonblocking: bool = False


class MachineRanks(NamedTuple):
    """The job's ranks grouped by machine.

    Attributes:
        token: Identifies this grouping on all ranks.
        has_group: Whether all of them have a process group in whose store they can meet.
        nonblocking: Whether all ranks of this machine have the setting of this name.
    """

    rows: tuple[tuple[int, ...], ...]
    rank: int
    token: str
    has_group: bool = True
    nonblocking: bool = False

    @property
    def here(self) -> tuple[int, ...]:
        """The ranks of this machine, ascending."""
        return next(row for row in self.rows if self.rank in row)

    @property
    def column(self) -> tuple[int, ...]:
        """The ranks on all machines that have the same local rank as this one, sorted."""
        position = self.here.index(self.rank)
        return tuple(sorted(row[position] for row in self.rows))

    def measure_shard(self, length: int) -> int:
        """Return the elements in each of a machine's equal shards, which may leave a remainder."""
        return length // (SHARD_UNIT * len(self.here)) * SHARD_UNIT

    def among(self, ranks: Collection[int]) -> Self | None:
        """Return the grouping by machine restricted to ``ranks``.

        Return None unless each remaining machine has the same number of ranks, and more than one.
        """
        rows = [tuple(rank for rank in row if rank in ranks) for row in self.rows]
        left = tuple(row for row in rows if row)
        even = len({len(row) for row in left}) == 1 and len(left[0]) > 1
        return self._replace(rows=left) if even else None


def locate_rank(device: torch.device, ready: bool) -> RankLocation:
    """Return the machine, host name and GPU of this process."""
    gpu, token = identify_gpu(device), secrets.token_hex(8)
    unsupported = "" if can_sum_on(device) else device.type
    return RankLocation(machine(), socket.gethostname(), gpu, ready, token, unsupported)


def can_sum_on(device: torch.device) -> bool:
    """Return whether the ranks of a machine can sum a device's tensors among themselves."""
    return device.type == "cpu" or bool(identify_gpu(device))


def can_reduce(tensor: torch.Tensor, device: torch.device) -> bool:
    """Return whether ranks that sum on ``device`` can sum a tensor.

    They cannot sum integer and complex tensors, whose means are computed differently.
    """
    is_here = tensor.device == device and tensor.numel() > 0
    return is_here and tensor.is_floating_point() and tensor.dtype in SUMMABLE


def warn_direct_sums(rank: int, device_type: str) -> None:
    """Say on rank 0 that the tensors of a device are not summed within each machine."""
    if rank == 0:
        log.warning(
            "GRADSUM_LOCAL=group needs NCCL for tensors on a device, so each worker sends its %s "
            "tensors to the servers; GRADSUM_LOCAL=relay sums within a machine on any device",
            device_type,
        )


def require_own_gpus(gpus: Mapping[int, str], host: str) -> None:
    """Raise UsageError if two ranks of a machine have the same GPU ID."""
    owners: dict[str, int] = {}
    for rank, gpu in gpus.items():
        if gpu and (other := owners.setdefault(gpu, rank)) != rank:
            raise UsageError(
                f"GRADSUM_LOCAL=group needs a GPU for each worker, but ranks {other} and {rank} "
                f"share a GPU on {host}",
                hint=f"call torch.cuda.set_device(gradsum.local_rank()) first; or {_REMEDY}",
            )


def group_by_machine(
    client: Client, device: torch.device, *, ready: bool | None = None
) -> MachineRanks | None:
    """Run ``find``, and register the grouping with the job. Collective."""
    if (node := client.features.find(Node)) is not None:
        machines = _group_by_node(client, node, device)
    else:
        machines = find(client.session, device, ready=ready)
    if machines:
        client.features.enabled.add(MACHINE_GROUPS)
        client.features.keep(machines)
    return machines


def open_store(client: Client, ranks: MachineRanks) -> Store:
    """Return a store in which the ranks of this machine can meet.

    Without a process group, all ranks of the job must make the first call.
    """
    # imported when it is used: torch can be built without torch.distributed
    from gradsum.worker.compat.c10d import get_default_store
    from gradsum.worker.exchange.exchange import open_exchange

    if ranks.has_group:
        return get_default_store()
    _, backends = open_exchange(client, partners=ranks.here).links
    return backends.open_store(ranks.here)


def _group_by_node(client: Client, node: Node, device: torch.device) -> MachineRanks | None:
    """Return all nodes that the job can have as machines. Collective within this node."""
    if node.size == 1 or client.session.settings.local != "group":
        return None
    if not can_sum_on(device):
        warn_direct_sums(node.rank, device.type)
        return None
    token = f"node {client.turn('groups of a node')}"
    if gpu := identify_gpu(device):
        # imported when it is used: torch can be built without torch.distributed
        from gradsum.worker.compat.c10d import get_default_store

        store = get_default_store()
        store.set(f"gradsum {token} gpu of {node.rank}", gpu)
        gpus = {rank: store.get(f"gradsum {token} gpu of {rank}").decode() for rank in node.ranks}
        require_own_gpus(gpus, socket.gethostname())
    return list_nodes(node, token)


def list_nodes(node: Node, token: str) -> MachineRanks:
    """Return all nodes that the job can have as machines."""
    starts = range(0, node.places - node.size + 1, node.size)
    rows = tuple(tuple(range(start, start + node.size)) for start in starts)
    return MachineRanks(rows, node.rank, token)


def find(
    session: Session, device: torch.device, *, ready: bool | None = None
) -> MachineRanks | None:
    """Group the ranks by machine, or return None if hierarchical reduction does not apply.

    All ranks must call this. ``ready`` tells whether torch.distributed has the job's ranks; None
    detects it. Raises UsageError if a requirement of ``GRADSUM_LOCAL=group`` is not met.
    """
    if session.size == 1 or session.settings.local != "group":
        return None
    if session.elastic:
        refuse(MACHINE_GROUPS, ELASTIC_RANKS)
    if ready is None:
        ready = (
            dist.is_available()
            and dist.is_initialized()
            and ((dist.get_rank(), dist.get_world_size()) == (session.rank, session.size))
        )
    own = locate_rank(device, ready)._replace(nonblocking=session.settings.nonblocking)
    seen = session.gather("machines", list(own))
    locations = {rank: RankLocation(*seen[rank]) for rank in sorted(seen)}
    ranks = arrange(locations, session.rank)
    if len(ranks.here) == 1:
        return None
    if unsupported := max(location.unsupported for location in locations.values()):
        warn_direct_sums(session.rank, unsupported)
        return None
    if any(len({bool(locations[rank].gpu) for rank in row}) > 1 for row in ranks.rows):
        return None  # NCCL and Gloo cannot meet; a stage without parameters counts as on the CPU
    if not dist.is_available():
        raise UsageError(
            f"GRADSUM_LOCAL=group needs torch.distributed, which the torch of rank {session.rank} "
            "was built without",
            hint=_REMEDY,
        )
    return ranks


def arrange(locations: Mapping[int, RankLocation], rank: int) -> MachineRanks:
    """Group ranks by machine. Raise UsageError if they cannot reduce hierarchically."""
    rows: dict[str, list[int]] = {}
    for member, location in locations.items():
        rows.setdefault(location.machine or f"unknown {member}", []).append(member)
    for row in rows.values():
        require_own_gpus({member: locations[member].gpu for member in row}, locations[row[0]].host)
    by_size = sorted(rows.values(), key=len)
    few, many = by_size[0], by_size[-1]
    if len(few) < len(many):
        raise UsageError(
            "GRADSUM_LOCAL=group needs the same number of workers on each machine, but "
            f"{_described(locations, many)} and {_described(locations, few)}",
            hint=_REMEDY,
        )
    token = locations[min(locations)].token
    has_group = all(location.ready for location in locations.values())
    ranks = MachineRanks(tuple(map(tuple, rows.values())), rank, token, has_group)
    return ranks._replace(nonblocking=all(locations[member].nonblocking for member in ranks.here))


def _described(locations: Mapping[int, RankLocation], row: list[int]) -> str:
    return f"{locations[row[0]].host} has {len(row)} (rank {format_ranges(row)})"
