"""Which ranks share a machine, for ``GRADSUM_LOCAL=group``.

The ranks tell each other where they run, so this does not depend on what a launcher has set. All of
them decide by the same values, and so decide alike. Rules:

- Processes share a machine if no link lies between them: see ``segment.machine``.
- All machines have the same number of workers.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, Self

import torch
import torch.distributed as dist

from gradsum.errors import UsageError
from gradsum.proto.shm.segment import machine
from gradsum.ranges import format_ranges
from gradsum.worker.interfaces import Session

_REMEDY = "set GRADSUM_LOCAL=relay, or off, for all workers"


class RankLocation(NamedTuple):
    """Where a rank runs. gpu: an id of its GPU, "" without one or without NCCL. ready: whether
    torch.distributed has the job's ranks. token: a random text."""

    machine: str
    host: str
    gpu: str
    ready: bool
    token: str


class MachineRanks(NamedTuple):
    """The ranks of each machine, seen by one of them. token: the same on all ranks, and new for
    each arrangement."""

    rows: tuple[tuple[int, ...], ...]
    rank: int
    token: str

    @property
    def here(self) -> tuple[int, ...]:
        """The ranks of this machine, ascending."""
        return next(row for row in self.rows if self.rank in row)

    @property
    def column(self) -> tuple[int, ...]:
        """The ranks at this rank's place on all machines, ascending."""
        place = self.here.index(self.rank)
        return tuple(sorted(row[place] for row in self.rows))

    def among(self, ranks: Collection[int]) -> Self | None:
        """The same for some of the ranks; None unless each of their machines has equally many, and
        more than one."""
        rows = [tuple(rank for rank in row if rank in ranks) for row in self.rows]
        left = tuple(row for row in rows if row)
        even = len({len(row) for row in left}) == 1 and len(left[0]) > 1
        return self._replace(rows=left) if even else None


def home(device: torch.device, ready: bool) -> RankLocation:
    """Where this process runs, with tensors on ``device``."""
    gpu = ""
    if device.type == "cuda" and dist.is_nccl_available():
        found = torch.cuda.get_device_properties(device)
        gpu = str(getattr(found, "uuid", device.index))
    return RankLocation(machine(), socket.gethostname(), gpu, ready, secrets.token_hex(8))


def find(
    session: Session, device: torch.device, *, ready: bool | None = None
) -> MachineRanks | None:
    """The ranks to sum with inside the machines, if the setting ``local`` is ``group``; else None.

    All ranks call it. ready: whether torch.distributed has the job's ranks, if the caller knows it.
    Raises UsageError if something is lacking.
    """
    if session.size == 1 or session.settings.local != "group":
        return None
    if session.elastic:
        raise UsageError(
            "GRADSUM_LOCAL=group needs fixed members, but this job is elastic (--min-workers)",
            hint=f"{_REMEDY}, or start the job without --min-workers",
        )
    if ready is None:
        ready = (
            dist.is_available()
            and dist.is_initialized()
            and ((dist.get_rank(), dist.get_world_size()) == (session.rank, session.size))
        )
    seen = session.gather("machines", list(home(device, ready)))
    homes = {rank: RankLocation(*seen[rank]) for rank in sorted(seen)}
    found = arrange(homes, session.rank)
    return found if len(found.here) > 1 else None


def arrange(homes: Mapping[int, RankLocation], rank: int) -> MachineRanks:
    """Arrange the ranks by machine. UsageError if they lack what sums inside a machine need."""
    lacking = [each for each, its in homes.items() if not its.ready]
    if lacking:
        raise UsageError(
            "GRADSUM_LOCAL=group needs a process group of torch.distributed with the job's ranks, "
            f"missing on rank {format_ranges(lacking)}",
            hint="call torch.distributed.init_process_group(), with the ranks that gradsum has, "
            f"before the model or optimizer is wrapped; or {_REMEDY}",
        )
    rows: dict[str, list[int]] = {}
    gpus: dict[Any, int] = {}
    for each, its in homes.items():
        rows.setdefault(its.machine or f"unknown {each}", []).append(each)
        other = gpus.setdefault((its.machine, its.gpu), each)
        if its.gpu and other != each:
            raise UsageError(
                f"GRADSUM_LOCAL=group needs a GPU for each worker, but ranks {other} and {each} "
                f"use the same one of {its.host}",
                hint=f"call torch.cuda.set_device(gradsum.local_rank()) first; or {_REMEDY}",
            )
    by_size = sorted(rows.values(), key=len)
    few, many = by_size[0], by_size[-1]
    if len(few) < len(many):
        raise UsageError(
            "GRADSUM_LOCAL=group needs the same number of workers on each machine, but "
            f"{_described(homes, many)} and {_described(homes, few)}",
            hint=_REMEDY,
        )
    return MachineRanks(tuple(map(tuple, rows.values())), rank, homes[min(homes)].token)


def _described(homes: Mapping[int, RankLocation], row: list[int]) -> str:
    return f"{homes[row[0]].host} has {len(row)} (rank {format_ranges(row)})"
