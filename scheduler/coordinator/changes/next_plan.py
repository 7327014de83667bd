"""Derives the next plan from the current one, after a lost member or at a fence.

- A server's number is its index in the plan. Indices are not reused while a job runs, so a lost
  server remains as an empty entry.
- Forced epochs keep slices, versions and counted contributions (E2). Only a lost server's slices
  move, as ``lost`` describes (E8).
- At a fence all rounds are finished, so any slice may move. A running value never finishes, so a
  job that has one keeps its slices and opens no more fences (R4).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence, Set
from typing import Final

from gradsum.errors import UsageError
from gradsum.proto.limits import MAX_INT, MAX_SLICE
from gradsum.proto.plans import PlanMessage, Replan, ServerInfo
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.relays import crosses_sites
from gradsum.scheduler.plan.placement import weights
from gradsum.scheduler.plan.slicing import MAX_SLICES
from gradsum.scheduler.plan.table import Table

MAX_FENCED: Final = 250_000
"""Maximum tensors for which a plan's compressed versions and packing fit in a control message."""


MAX_WAITING: Final = 8  # queued changes, each of which gets a fence of its own

Weigh = Callable[[Sequence[Member], Sequence[Member]], tuple[float, ...]]
"""Returns the shares of servers, given the workers and those servers."""


def server_info(server: Member, weight: float = 0.0) -> ServerInfo:
    """Return the plan entry that describes a server."""
    hello = server.hello
    return ServerInfo(
        server.rank, server.incarnation, hello.data, hello.control, weight, server.machine
    )


def without_rank(plan: PlanMessage, rank: int) -> PlanMessage:
    """Return a copy of the plan with ``rank`` removed from its members (E3)."""
    return plan._replace(members=tuple(member for member in plan.members if member[0] != rank))


def orphaned(plan: PlanMessage, servers: Set[int]) -> list[int]:
    """Return the indices of lost servers whose slices have not been reassigned."""
    known = {index for index, *_ in plan.lost}
    return [
        index
        for index, info in enumerate(plan.servers)
        if info.incarnation and index not in known and index not in servers
    ]


def without_servers(
    plan: PlanMessage, gone: Iterable[int], tensors: int, replacements: Sequence[ServerInfo]
) -> PlanMessage:
    """Return a plan that reassigns the slices of the servers in ``gone`` (E4).

    ``replacements`` are servers to add if no other is left, and ``tensors`` is the length of the
    tensor table.
    """
    servers = _extended(plan.servers, replacements)
    lost = tuple((index, tensors, len(servers)) for index in gone)
    return plan._replace(servers=servers, lost=(*plan.lost, *lost))


def new_servers(plan: PlanMessage, members: Membership) -> list[ServerInfo]:
    """Return plan entries for the connected servers that are not in the plan yet."""
    indices = sorted(index for index in members.servers if index >= len(plan.servers))
    return [server_info(members.servers[index]) for index in indices]


def serving(plan: PlanMessage, members: Membership) -> set[int]:
    """Return the indices of the connected servers that the plan names."""
    return {info.number for info in plan.servers if info.incarnation} & members.servers.keys()


def successors(plan: PlanMessage, members: Membership) -> set[int]:
    """Return the indices of the servers that can take over from those that are draining."""
    usable = serving(plan, members) | {info.number for info in new_servers(plan, members)}
    return usable & members.staying_servers


def weigh_equal_links(workers: Sequence[Member], servers: Sequence[Member]) -> tuple[float, ...]:
    """Return the servers' optimal shares if all links are equal."""
    return weights(*locate(workers, servers))


def rebalance_servers(
    plan: PlanMessage, members: Membership, weigh: Weigh = weigh_equal_links
) -> tuple[ServerInfo, ...]:
    """Return the server entries for the plan after a fence, with the weights that ``weigh`` gives.

    Draining servers are left out, unless no other one remains (E1).
    """
    staying = successors(plan, members)
    new = [info for info in new_servers(plan, members) if info.number in staying]
    alive = sorted(staying or serving(plan, members))
    servers = [members.servers[index] for index in alive]
    found = weigh(list_participants(members), servers)
    shares = dict(zip(alive, found, strict=True))
    return tuple(
        info._replace(weight=shares[index]) if index in shares else _empty(index)
        for index, info in enumerate(_extended(plan.servers, new))
    )


def list_participants(members: Membership) -> list[Member]:
    """Return the workers that take part in the job's sums, in the order of their ranks."""
    return [m for _, m in sorted(members.workers.items()) if m.state in PARTICIPATING]


def machines(members: Membership) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the workers' and the servers' sites or machines, which determine the shares."""
    return locate(list_participants(members), [m for _, m in sorted(members.servers.items())])


def locate(
    workers: Sequence[Member], servers: Sequence[Member]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the site of each worker and each server, or its machine if it has none.

    A server beside a worker is in that worker's site. Sites count only if they have relays.
    """
    sites = {server.machine: server.site for server in servers}
    sites |= {worker.machine: worker.site for worker in workers}
    if not crosses_sites(workers, servers):
        sites = {machine: machine for machine in sites}
    return tuple(sites[m.machine] for m in workers), tuple(sites[m.machine] for m in servers)


def _extended(
    servers: tuple[ServerInfo, ...], new_servers: Sequence[ServerInfo]
) -> tuple[ServerInfo, ...]:
    """Append new servers at their indices, filling gaps with empty entries."""
    found = {server.number: server for server in new_servers}
    indices = range(len(servers), max(found, default=-1) + 1)
    return (*servers, *(found.get(index) or _empty(index) for index in indices))


def _empty(index: int) -> ServerInfo:
    return ServerInfo(index, 0, "", "", 0.0)


def frozen_reason(table: Table) -> str:
    """Return why the job's tensors cannot be resliced, or "" if they can."""
    if table.running:
        return f"the running value {table.running!r} cannot be resliced"
    if len(table) > MAX_FENCED:
        return f"{len(table)} tensors are too many for a plan change"
    return ""


def check_replan(message: Replan, table: Table, waiting: int) -> UsageError | None:
    """Return the error for an invalid replan request, or None. ``waiting`` is the queue length."""
    size, pack = message.slice_bytes, message.pack_bytes
    nbytes = sum(spec.nbytes for spec in table.since(0))
    if not (0 <= size <= MAX_SLICE and 0 <= pack <= MAX_INT):
        text = f"the requested plan is out of range: slice_bytes={size}, pack_bytes={pack}"
        return UsageError(
            text,
            hint=f"slice_bytes must be 1 to {MAX_SLICE}; pass 0 for either to keep its current "
            "value",
        )
    if size and nbytes // size > MAX_SLICES:
        text = f"slice_bytes={size} is too small for {nbytes} bytes of tensors"
        return UsageError(text, hint=f"a job has at most {MAX_SLICES} slices")
    if why := frozen_reason(table):
        hint = f"plan changes require at most {MAX_FENCED} tensors and no running value"
        return UsageError(why, hint=hint)
    if waiting >= MAX_WAITING:
        text = f"cannot change the plan: {MAX_WAITING} changes are queued already"
        return UsageError(text, hint="gradsum status shows the current plan")
    return None
