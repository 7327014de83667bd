"""The servers that a job keeps on a service without ``--servers``, although it could start on one.

All of its servers count toward the limit on its bytes. So it gives back only those that it does not
need for its tensors, and none once it has a running value, which cannot be resliced (E16).
"""

from __future__ import annotations

from gradsum.scheduler.coordinator.changes.registry import room
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.members.member import Member


def list_dispensable(core: CoordinatorCore, surplus: list[list[Member]]) -> list[list[Member]]:
    """Return those of the further servers, each with its shards, that the job can do without."""
    job, members = core.job, core.members
    if job is None:
        return surplus
    if job.registry.table.running:
        return []
    if core.config.max_job_bytes:
        return surplus
    needed = members.staying_servers - {shard.rank for server in surplus for shard in server}
    kept = [members.servers[index].hello for index in needed]
    dispensable = list(surplus)
    while dispensable and 0 < room(kept) < job.registry.nbytes:
        kept += [shard.hello for shard in dispensable.pop(0)]
    return dispensable
