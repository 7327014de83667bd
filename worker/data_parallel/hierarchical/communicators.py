"""Keeps the NCCL communicators of series until the job ends, and hands them on to later series.

Destroying one with its model would abort kernels that are still running. Two live series never
share one, since ranks may interleave their calls differently.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.hierarchical.two_level_sums import connect_machine

if TYPE_CHECKING:
    from gradsum.worker.compat.c10d import Store
    from gradsum.worker.data_parallel.hierarchical.collectives import Collectives


@dataclass
class _Lease:
    machine: Collectives
    owner: weakref.ref[object]


class _Leases(dict[tuple[tuple[int, ...], torch.device], list[_Lease]]):
    """A job's communicators, by their ranks and this rank's device."""


def lease_communicator(
    client: Client, ranks: MachineRanks, device: torch.device, store: Store | None, owner: object
) -> Collectives:
    """Return a communicator of this machine's ranks for ``owner`` alone. Collective among them."""
    leases = client.features.get(_Leases).setdefault((ranks.here, device), [])
    if lease := _find_idle(leases, ranks, store):
        lease.owner = weakref.ref(owner)
        return lease.machine
    leases.append(_Lease(connect_machine(client, ranks, device, store), weakref.ref(owner)))
    return leases[-1].machine


def _find_idle(leases: list[_Lease], ranks: MachineRanks, store: Store | None) -> _Lease | None:
    """Return a lease that has ended on all ranks, whose garbage collections differ."""
    if not leases:
        return None
    # imported when it is used: torch can be built without torch.distributed
    from gradsum.worker.compat.c10d import PrefixStore, get_default_store

    shared = PrefixStore(f"gradsum {ranks.token} idle", store or get_default_store())
    own = (each.owner() is None and not each.machine.is_aborted for each in leases)
    shared.set(str(ranks.rank), "".join("1" if is_idle else "0" for is_idle in own))
    answers = [shared.get(str(rank)).decode() for rank in ranks.here]
    for index, lease in enumerate(leases):
        if all(answer[index : index + 1] == "1" for answer in answers):
            return lease
    return None
