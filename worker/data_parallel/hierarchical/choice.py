"""Chooses the series in which DDP or FSDP2 sums gradients on devices. All ranks choose alike.

With ``local=auto``, NCCL and equally many GPUs on each machine, the GPUs sum first. A series that
has one rank on each machine goes past the relays as well. Any other keeps the path of its job.
"""

from __future__ import annotations

import hashlib
import json
import logging
import secrets
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import torch

from gradsum.errors import MismatchError
from gradsum.proto.shm.segment import machine
from gradsum.scheduler.plan.policy import Policy, make_shard_route
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.chunked_sums import ChunkedSums
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.direct_route import is_auto, request_direct_route
from gradsum.worker.calls.one_hop import OneHop
from gradsum.worker.data_parallel.hierarchical.attendance import Attendance
from gradsum.worker.data_parallel.hierarchical.gpu_sums import GpuSums, Order
from gradsum.worker.data_parallel.hierarchical.ranks import (
    MachineRanks,
    group_by_machine,
    list_nodes,
)
from gradsum.worker.data_parallel.hierarchical.two_level_sums import (
    TwoLevelSums,
    sums_of,
)
from gradsum.worker.data_parallel.hierarchical.unseen_groups import has_nccl as has_nccl
from gradsum.worker.data_parallel.hierarchical.unseen_groups import is_seen
from gradsum.worker.data_parallel.slow_paths import explain_relay, explain_relay_on
from gradsum.worker.features.local_remedies import SAME_WORKERS, advise_local
from gradsum.worker.features.nodes import Node
from gradsum.worker.tensors.accelerators import has_streams, identify_gpu

if TYPE_CHECKING:
    from torch.nn.parallel import DistributedDataParallel

    from gradsum.worker.compat.c10d import Store


log = logging.getLogger(__name__)

_SPARSE: Final = "the model has sparse_gradients"
_OMIT_SPARSE: Final = "omit that argument"
_LOCAL_REPLICAS: Final = "replicas of FSDP2 share a machine"
_SHARD: Final = "shard over all GPUs of a machine"


class Seat(NamedTuple):
    """What a rank tells the others.

    Attributes:
        machine: A digest of its machine.
        gpu: A digest of its GPU, or 0 if it must keep the path of its job.
        token: Tells the keys of this exchange from earlier ones in a store.
    """

    machine: int
    gpu: int
    local_rank: int
    local_size: int
    token: int


class Seats(dict[int, Seat]):
    """The seat of each rank, in ascending order."""


def choose_group_series(
    client: Client, ranks: MachineRanks, device: torch.device, store: Store | None = None
) -> TwoLevelSums:
    """Return a series of ``local=group``. Collective among ``ranks``."""
    if device.type != "cuda":
        return sums_of(client, ranks, device, store)
    route = make_shard_route(ranks.here.index(ranks.rank), len(ranks.here))
    sums = GpuSums(client, ranks, device, store, route, None)
    sums.connect()
    return sums


def choose_local_series(client: Client, device: torch.device) -> TwoLevelSums | None:
    """Return the series of a DDP model with ``local=group``, or else None. Collective."""
    ranks = group_by_machine(client, device)
    return None if ranks is None else choose_group_series(client, ranks, device)


def judge_order(model: DistributedDataParallel) -> Order:
    """Return whether ranks start a DDP model's buckets on the same side of other collectives.

    A bucket starts earlier or later on a rank that has not used some of the parameters.
    """
    if not (model.find_unused_parameters or model.static_graph):
        return Order.FIXED
    if is_seen(model.process_group):
        return Order.FIXED_IF_ALONE
    is_synced = any("Sync" in kind.__name__ for m in model.modules() for kind in type(m).__mro__)
    return Order.VARYING if is_synced else Order.FIXED_IF_ALONE


def choose_series(
    client: Client,
    name: str,
    ranks: tuple[int, ...],
    seats: Seats,
    device: torch.device,
    store: Store | None = None,
    *,
    may_reduce: bool = True,
    is_dense: bool = True,
    one_hop: OneHop | None = None,
) -> GpuSums | ChunkedSums:
    """Return the series of ``ranks``, or with () of the whole job.

    ``store`` is used for NCCL's rendezvous; it defaults to torch's default store. Without
    ``may_reduce``, as for FSDP2, or unless the model ``is_dense``, tensors are sent whole.
    """
    session = client.session
    seats = Seats((rank, seats[rank]) for rank in ranks or seats)
    machines = arrange_seats(seats, session.rank)
    if machines is None:
        is_crowded = len({seat.machine for seat in seats.values()}) < len(seats)
        if is_crowded and device.type == "cuda":
            explain_seats(client, seats, is_sharded=not may_reduce)
        return ChunkedSums(client, one_hop=one_hop)
    first, size = seats[machines.column[0]], len(machines.here)
    index, count = machines.here.index(session.rank), size
    if size < first.local_size and first.local_rank < first.local_size:  # other groups beside it
        index, count = first.local_rank, first.local_size
    if count == 1:
        return ChunkedSums(client, one_hop=one_hop)
    if size > 1 and not is_dense:
        explain_relay(client, _SPARSE, _OMIT_SPARSE)
        return ChunkedSums(client, one_hop=one_hop)
    if size > 1 and not may_reduce:
        explain_relay(client, _LOCAL_REPLICAS, _SHARD)
        return ChunkedSums(client, one_hop=one_hop)
    route = make_shard_route(index, count)
    if size == 1:
        request_direct_route(client)
        return ChunkedSums(client, route, one_hop)
    return _sum_on_gpus(
        client, name, machines, Policy(ranks=ranks), device, route, store, one_hop=one_hop
    )


def describe_settings(client: Client) -> str:
    """Return the setting for which this rank keeps the path of its job, or ""."""
    session = client.session
    if session.deterministic:
        return "the job is deterministic"
    return "" if is_auto(session.settings) else f"the setting local is {session.settings.local}"


def advise_settings(client: Client) -> str | None:
    """Return the remedy for the reason of ``describe_settings``, or None for ``local=group``."""
    return None if client.session.deterministic else advise_local("auto")


def explain_seats(client: Client, seats: Seats, *, is_sharded: bool) -> None:
    """Say why ``arrange_seats`` has failed."""
    lacking = [rank for rank, seat in seats.items() if not seat.gpu]
    if reason := describe_settings(client):
        remedy = _SHARD if is_sharded else advise_settings(client)
    elif lacking:
        reason = f"rank {lacking[0]} has no GPU, or its setting local is not auto"
        remedy = f"give each rank a GPU, and {advise_local('auto')}"
    elif len({(seat.machine, seat.gpu) for seat in seats.values()}) < len(seats):
        reason = "workers share a GPU"
        remedy = "start one for each GPU, and call torch.cuda.set_device(gradsum.local_rank())"
    else:
        reason = "the machines have different numbers of GPUs in the model's process group"
        remedy = SAME_WORKERS
    explain_relay(client, reason, remedy)


def arrange_seats(seats: Seats, rank: int) -> MachineRanks | None:
    """Group ranks by machine, or return None unless all machines have equally many own GPUs."""
    rows: dict[int, list[int]] = {}
    for member, seat in seats.items():
        rows.setdefault(seat.machine, []).append(member)
    gpus = {(seat.machine, seat.gpu) for seat in seats.values() if seat.gpu}
    if len(gpus) < len(seats) or len({len(row) for row in rows.values()}) > 1:
        return None
    return MachineRanks(tuple(map(tuple, rows.values())), rank, f"{seats[min(seats)].token:x}")


def exchange_seats(client: Client, device: torch.device) -> Seats:
    """Tell all ranks of the job where this one runs. Collective."""
    seen = client.session.gather("machines and GPUs", list(describe_seat(client, device)))
    return Seats((rank, Seat(*seen[rank])) for rank in sorted(seen))


def exchange_group_seats(client: Client, ranks: Sequence[int], store: Store) -> Seats:
    """Tell the ranks of a new process group where this one runs. Collective among them.

    The script may not have chosen its device yet, but NCCL will refuse one that is shared.
    """
    own = describe_seat(client, None)._replace(token=0)  # the store is the group's own
    store.set(f"seat/{client.session.rank}", json.dumps(own))
    ordered = sorted(ranks)
    seen = store.multi_get([f"seat/{rank}" for rank in ordered])
    return Seats(zip(ordered, (Seat(*json.loads(each)) for each in seen), strict=True))


def describe_seat(client: Client, device: torch.device | None) -> Seat:
    """Return where this rank runs. Without a ``device``, it is assumed to have its own GPU."""
    session, gpu = client.session, _digest(_find_gpu(client, device))
    place = _digest(machine() or f"unknown {session.rank}")
    return Seat(place, gpu, session.local_rank, session.local_size, secrets.randbits(56))


def _digest(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=7).digest()) if text else 0


def _find_gpu(client: Client, device: torch.device | None) -> str:
    """Return the ID of this rank's GPU, or "" if the rank must keep the path of its job."""
    session = client.session
    if describe_settings(client):
        return ""
    return f"of rank {session.rank}" if device is None else identify_gpu(device)


def announce_gpu_sums(client: Client, machines: MachineRanks, *, is_quiet: bool = False) -> None:
    """Ask for the route past the relays, and say once that the GPUs sum first."""
    is_spread = len(machines.rows) > 1
    if is_spread:
        request_direct_route(client)
    if client.session.rank == 0 and not is_quiet and not client.turn("note on GPU sums"):
        rest = "each sends only its part" if is_spread else "they need no server"
        log.info("the %d GPUs of a machine sum with NCCL first; %s", len(machines.here), rest)


def _sum_on_gpus(
    client: Client,
    name: str,
    machines: MachineRanks,
    policy: Policy,
    device: torch.device,
    route: str,
    store: Store | None = None,
    *,
    uses_gloo: bool = False,
    one_hop: OneHop | None = None,
) -> GpuSums:
    announce_gpu_sums(client, machines, is_quiet=uses_gloo)
    attendance = Attendance(client, name, machines, policy)
    return GpuSums(
        client, machines, device, store, route, attendance, uses_gloo=uses_gloo, one_hop=one_hop
    )


def choose_node_series(
    client: Client, node: Node, name: str, device: torch.device, *, is_sharded: bool, is_dense: bool
) -> GpuSums | ChunkedSums | None:
    """Return the series of a model on nodes, or None on CPUs or alone. Collective.

    The ranks of a node that ``is_sharded`` send different tensors. Unless the gradients are all
    dense, they are sent whole. A node that joins sends what the others do, whatever its devices.
    """
    if client.session.alone or not _agree(client, f"{name} is on devices", has_streams(device)):
        return None
    if node.size == 1:
        return ChunkedSums(client)
    if not is_dense:
        explain_relay_on(client, device, _SPARSE, _OMIT_SPARSE)
        return ChunkedSums(client)
    gpu = _find_gpu(client, device) if has_nccl(None) else ""
    store = _open_node_store(name)
    store.set(str(node.local_rank), gpu)
    gpus = [store.get(str(rank)).decode() for rank in range(node.size)]
    is_able = all(gpus) and len(set(gpus)) == node.size
    if not _agree(client, f"{name} goes past the relays", is_able):
        if not is_sharded and (reason := describe_settings(client)):
            explain_relay_on(client, device, reason, advise_settings(client))
        elif not is_sharded:
            lack = "a node lacks NCCL, a GPU for each worker, or GRADSUM_LOCAL=auto"
            explain_relay_on(client, device, lack, "give every node all three")
        return ChunkedSums(client)
    route = make_shard_route(node.local_rank, node.size)
    if is_sharded:
        request_direct_route(client)
        return ChunkedSums(client, route)
    if not is_able and node.local_rank == 0:
        log.warning(
            "node %d sums on its host with Gloo, which may slow the job: the other nodes sum on "
            "their GPUs, which needs NCCL, a GPU for each worker, and GRADSUM_LOCAL=auto",
            node.number,
        )
    machines = list_nodes(node, name)
    return _sum_on_gpus(client, name, machines, Policy(), device, route, uses_gloo=not is_able)


def _open_node_store(name: str) -> Store:
    # imported when it is used: torch can be built without torch.distributed
    from gradsum.worker.compat.c10d import PrefixStore, get_default_store

    return PrefixStore(f"gradsum {name} gpus", get_default_store())


def _agree(client: Client, statement: str, is_true: bool) -> bool:
    """Return whether a statement holds for all nodes that started the job.

    The answer is kept as the shape of an empty tensor, so a node that joins needs no gather (I1).
    """
    session = client.session
    if not session.outside:
        is_true = all(session.gather(statement, is_true).values())
    try:
        client.enter([TensorSpec(statement, "uint8", "uint8", (0, int(is_true)), Policy())])
    except MismatchError:
        return not is_true
    return is_true
