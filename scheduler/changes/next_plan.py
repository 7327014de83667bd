"""The next plan, computed from the current one: without a rank, without a server, after a fence.

- A server's number is its place in the plan. No place is reused while a job runs, so a lost server
  stays in the plan as an empty entry.
- Forced epochs keep slices, versions and counted contributions (E2). Only slices of a lost server
  move, as ``lost`` describes (E8).
- After a fence all rounds are finished, so every slice may move. A running value is never finished:
  a job that has one keeps its slices, and comes to no further fence (R4).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set
from typing import Final

from gradsum.errors import UsageError
from gradsum.proto.limits import MAX_INT, MAX_SLICE
from gradsum.proto.plans import PlanMessage, Replan, ServerInfo
from gradsum.scheduler.members.member import TAKING_PART, Member
from gradsum.scheduler.members.membership import Membership
from gradsum.scheduler.plan.placement import weights
from gradsum.scheduler.plan.table import Table

MAX_FENCED: Final = 30_000
"""Table entries up to which a plan with all versions and a packing fits a control message."""

MAX_SLICES: Final = 1 << 20
"""Slices of a job. Each has its state in every process: setting up more would exceed a lease."""

MAX_WAITING: Final = 8  # queued changes, each of which gets a fence of its own


def information(server: Member, weight: float = 0.0) -> ServerInfo:
    """The entry of a server in a plan."""
    hello = server.hello
    return ServerInfo(server.rank, server.incarnation, hello.data, hello.control, weight)


def without_rank(plan: PlanMessage, rank: int) -> PlanMessage:
    """The same rounds without a rank (E3)."""
    return plan._replace(members=tuple(member for member in plan.members if member[0] != rank))


def orphaned(plan: PlanMessage, servers: Set[int]) -> list[int]:
    """Places of lost servers whose slices have no new owner yet."""
    known = {place for place, *_ in plan.lost}
    return [
        place
        for place, info in enumerate(plan.servers)
        if info.incarnation and place not in known and place not in servers
    ]


def without_servers(
    plan: PlanMessage, gone: Iterable[int], tensors: int, heirs: Sequence[ServerInfo]
) -> PlanMessage:
    """Deal the slices of lost servers among the others (E4). heirs: servers that the plan does not
    name yet, needed if no other is left; tensors: the length of the table."""
    servers = _extended(plan.servers, heirs)
    lost = tuple((place, tensors, len(servers)) for place in gone)
    return plan._replace(servers=servers, lost=(*plan.lost, *lost))


def newcomers(plan: PlanMessage, members: Membership) -> list[ServerInfo]:
    """Present servers that the plan does not name yet."""
    places = sorted(place for place in members.servers if place >= len(plan.servers))
    return [information(members.servers[place]) for place in places]


def dealt_anew(
    plan: PlanMessage, members: Membership, shares: tuple[float, ...] | None, *, changed: bool
) -> tuple[ServerInfo, ...]:
    """The servers of a plan after a fence: all that are present, new ones included.

    shares: measured shares of the servers in the plan; changed: workers run on other machines than
    when shares were last computed. If workers' machines or servers have changed, shares are the
    optimum for equal links.
    """
    servers = _extended(plan.servers, newcomers(plan, members))
    named = {info.number for info in plan.servers if info.incarnation}
    if changed or named != members.servers.keys():
        alive = [place for place, info in enumerate(servers) if place in members.servers]
        optimum = dict(zip(alive, _optimum(members, alive), strict=True))
        return tuple(
            info._replace(weight=optimum[place]) if place in optimum else _empty(place)
            for place, info in enumerate(servers)
        )
    if shares is None:
        return servers
    return tuple(info._replace(weight=share) for info, share in zip(servers, shares, strict=True))


def machines(members: Membership) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The machines of workers and of servers, on which the shares depend."""
    workers = [m for _, m in sorted(members.workers.items()) if m.state in TAKING_PART]
    servers = [m for _, m in sorted(members.servers.items())]
    return tuple(m.machine for m in workers), tuple(m.machine for m in servers)


def _optimum(members: Membership, places: Sequence[int]) -> tuple[float, ...]:
    homes, _ = machines(members)
    return weights(homes, [members.servers[place].machine for place in places])


def _extended(
    servers: tuple[ServerInfo, ...], newcomers: Sequence[ServerInfo]
) -> tuple[ServerInfo, ...]:
    """Add new servers at their places. A place whose server is gone already stays empty."""
    found = {server.number: server for server in newcomers}
    places = range(len(servers), max(found, default=-1) + 1)
    return (*servers, *(found.get(place) or _empty(place) for place in places))


def _empty(place: int) -> ServerInfo:
    return ServerInfo(place, 0, "", "", 0.0)


def fixed(table: Table) -> str:
    """Why the slices of these tensors stay as they are; "" if a fence may change them."""
    if table.running:
        return f"the running value {table.running!r} keeps its slices"
    if len(table) > MAX_FENCED:
        return f"{len(table)} tensors, too many for a planned epoch"
    return ""


def unfit(message: Replan, table: Table, waiting: int) -> UsageError | None:
    """Why a requested change is invalid, or None; waiting: changes that are queued already."""
    size, pack = message.slice_bytes, message.pack_bytes
    nbytes = sum(spec.nbytes for spec in table.since(0))
    if not (0 <= size <= MAX_SLICE and 0 <= pack <= MAX_INT):
        text = f"slice_bytes={size}, pack_bytes={pack}"
        return UsageError(text, hint=f"slice_bytes: 1 to {MAX_SLICE}, 0 keeps; pack_bytes: 0 keeps")
    if size and nbytes // size > MAX_SLICES:
        text = f"slice_bytes={size} for {nbytes} bytes of tensors"
        return UsageError(text, hint=f"a job has at most {MAX_SLICES} slices")
    if why := fixed(table):
        hint = f"a fence carries up to {MAX_FENCED} tensors, and no running value"
        return UsageError(why, hint=hint)
    if waiting >= MAX_WAITING:
        text = f"{MAX_WAITING} changes are queued already"
        return UsageError(text, hint="gradsum status shows the current plan")
    return None
