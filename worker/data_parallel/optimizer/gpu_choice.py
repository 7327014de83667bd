"""Decides whether an optimizer's gradients can be summed on the GPUs first, with ``local=auto``.

This is what the ranks know when the optimizer is wrapped. If any of them has an obstacle, each
gradient keeps the path of the job. gpu_pushes.py handles the obstacles that appear later.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple

import torch

from gradsum.proto.shm import memfd
from gradsum.proto.shm.segment import home
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.hierarchical.choice import (
    Seat,
    Seats,
    advise_settings,
    arrange_seats,
    describe_seat,
    describe_settings,
    explain_seats,
)
from gradsum.worker.data_parallel.hierarchical.meetings import Meetings
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.hierarchical.unseen_groups import count_job_calls
from gradsum.worker.data_parallel.slow_paths import explain_relay_on
from gradsum.worker.tensors.accelerators import identify_gpu
from gradsum.worker.tensors.anchors import find_tables
from gradsum.worker.tensors.holders import Named, find_holders

if TYPE_CHECKING:
    from gradsum.worker.compat.c10d import Store

_NCCL_BYTES: Final = 1 << 30
"""The memory that a communicator may take on a GPU."""

_STATES: Final = 2
"""The tensors that an optimizer may create for each parameter in its first step, as Adam does."""


class Obstacle(NamedTuple):
    """Why the gradients keep the path of the job. Without a remedy, ``local=group`` is advised."""

    reason: str
    remedy: str | None = None


CROSSING: Final = Obstacle(
    "cross_barrier would have to wait for them",
    "start all launchers with --nonblocking, and use no process group and no second optimizer",
)
FULL_GPU: Final = Obstacle("a GPU may lack the memory for NCCL", "use a smaller batch or model")
OTHER_CALLS: Final = Obstacle(
    "the ranks may launch the script's own NCCL calls in different orders",
    "use only collectives of all ranks, and call each on the same side of step() on all of them",
)
NO_CONNECTION: Final = Obstacle(
    "the workers of a machine cannot share memory or connect NCCL",
    "run them as one user in one container, and see NCCL_DEBUG=WARN",
)
_SAME_RANKS: Final = "give each rank a GPU with free memory, and train the same parameters on all"


class _Offer(NamedTuple):
    """What a rank without an obstacle tells the others.

    Attributes:
        digest: Of the optimizer's parameters and options.
        home: Is equal for processes that can open each other's ``paths``.
    """

    seat: Sequence[int]
    digest: bytes
    home: str
    paths: Sequence[str]


class _Files:
    """The files in memory that this job's optimizers use on this machine.

    They stay open, since torch's FileStore opens its path again when it is destroyed.
    """

    def __init__(self) -> None:
        self._opened: dict[str, int] = {}

    @cached_property
    def own(self) -> list[str]:
        """The paths of a file for meetings and of one for NCCL's rendezvous."""
        return [memfd.create_path(), memfd.create_path()]

    def open(self, path: str) -> int:
        if path not in self._opened:
            self._opened[path] = os.open(path, os.O_RDWR)
        return self._opened[path]


@dataclass
class GpuMachine:
    """The ranks that sum an optimizer's gradients on their GPUs, and the places where they meet."""

    ranks: MachineRanks
    device: torch.device
    meetings: Meetings
    store: Store


def choose_gpu_machine(
    client: Client, named: Named, obstacle: Obstacle | None, *, cross_barrier: bool
) -> GpuMachine | None:
    """Return this rank's machine, or None if the gradients keep the path of the job. Collective.

    ``named`` are the optimizer's parameters, and ``obstacle`` is one that the caller knows of.
    """
    session = client.session
    trained = [parameter for _, parameter in named if parameter.requires_grad]
    device = trained[0].device if trained else torch.device("cpu")
    obstacle = obstacle or _find_obstacle(client, trained, device)
    if obstacle is None and cross_barrier:
        if not session.settings.nonblocking or torch.distributed.is_initialized():
            obstacle = CROSSING
    if obstacle is not None and not all(find_holders(trained)):  # group leaves those out too
        explain_relay_on(client, device, *obstacle)
    if session.size == 1 or session.elastic or session.settings.local == "group":
        return None
    tag = "GPUs of an optimizer"
    if obstacle is not None:
        session.gather_async(tag, None)  # this rank knows the result, and so need not wait
        return None
    seat = describe_seat(client, device)
    digest = _digest_optimizer(named, cross_barrier)
    own = _Offer(list(seat), digest, home(), client.features.get(_Files).own)
    seen = session.gather(tag, list(own))
    offers = {rank: _Offer(*seen[rank]) for rank in sorted(seen) if seen[rank] is not None}
    for rank in session.ranks:
        if rank not in offers or offers[rank].digest != digest:
            reason = f"rank {rank} differs from this one in its GPU or its optimizer"
            explain_relay_on(client, device, reason, _SAME_RANKS)
            return None
    return _open_machine(client, offers, device)


def _find_obstacle(
    client: Client, trained: list[torch.Tensor], device: torch.device
) -> Obstacle | None:
    session = client.session
    if device.type != "cuda" or session.local_size == 1:
        return Obstacle("this rank is not on one of several GPUs")
    if reason := describe_settings(client):
        return Obstacle(reason, advise_settings(client))
    if session.elastic:
        return Obstacle("the job is elastic")
    if not identify_gpu(device):
        return Obstacle("torch has no NCCL")
    if client.split or find_tables(trained) or any(p.device != device for p in trained):
        return Obstacle("the model is split over ranks, devices or table servers")
    if count_job_calls(session.size) is None:
        return OTHER_CALLS
    if not has_room(trained, device, has_trained=False):
        return FULL_GPU
    try:
        _ = client.features.get(_Files).own
    except OSError:
        return NO_CONNECTION
    return None


def has_room(trained: Sequence[torch.Tensor], device: torch.device, *, has_trained: bool) -> bool:
    """Return whether a GPU has the memory for NCCL, the buckets and the optimizer's state.

    Once it ``has_trained`` for a pass, torch's peak includes the gradients and the activations.
    """
    nbytes = sum(parameter.nbytes for parameter in trained)
    buckets = sum(max(parameter.itemsize, 4) * parameter.numel() for parameter in trained)
    used = torch.cuda.memory_allocated(device) + nbytes
    if has_trained:
        used = torch.cuda.max_memory_allocated(device)
    free, _ = torch.cuda.mem_get_info(device)
    room = free + torch.cuda.memory_reserved(device) - used
    return room >= _NCCL_BYTES + buckets + _STATES * nbytes


def _digest_optimizer(named: Named, cross_barrier: bool) -> bytes:
    rows = sorted((name, str(p.dtype), tuple(p.shape), p.requires_grad) for name, p in named)
    return hashlib.blake2b(repr((rows, cross_barrier)).encode(), digest_size=8).digest()


def _open_machine(
    client: Client, offers: dict[int, _Offer], device: torch.device
) -> GpuMachine | None:
    # imported when it is used: torch can be built without torch.distributed
    from gradsum.worker.compat.c10d import FileStore

    session = client.session
    seats = Seats((rank, Seat(*offer.seat)) for rank, offer in offers.items())
    ranks = arrange_seats(seats, session.rank)
    if ranks is None:
        explain_seats(client, seats, is_sharded=False)
        return None
    if len(ranks.here) == 1:
        return None
    homes = [{offers[rank].home for rank in row} for row in ranks.rows]
    files = []
    if all(len(each) == 1 and "" not in each for each in homes):
        try:
            files = [client.features.get(_Files).open(path) for path in offers[ranks.here[0]].paths]
        except OSError:  # the first rank belongs to another user
            pass
    if not all(session.gather("shared memory of an optimizer", bool(files)).values()):
        explain_relay_on(client, device, *NO_CONNECTION)
        return None
    slot = client.turn("meetings of an optimizer")
    meetings = Meetings(files[0], slot, len(ranks.here), session.settings.stall_timeout)
    return GpuMachine(ranks, device, meetings, FileStore(f"/proc/self/fd/{files[1]}", -1))
