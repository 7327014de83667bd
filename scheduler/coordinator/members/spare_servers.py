"""Servers that a job does not need, and must not suffer from if workers cannot reach them (E9).

Each attempt to use such a server stalls the job, so it is admitted again only at growing intervals.
A restarted server is admitted at once, as is one that the job needs.
"""

from __future__ import annotations

from typing import Final

from gradsum.proto.control import Hello
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.reachability import (
    UNREACHED,
    Partition,
    find_partitions,
    is_isolated,
    listens_on_loopback,
)

FIRST_DELAY: Final = 60.0  # seconds until an unreachable server is tried again; it quadruples
_REMEMBERED: Final = 4096


class SpareServers:
    """Finds spare servers that cannot be reached, and delays their return."""

    def __init__(self, members: Membership) -> None:
        self._members = members
        self._delays: dict[tuple[str, int, str], tuple[float, float]] = {}  # start and length

    def find_unreachable(self, senders: list[Member], limit: float, now: float) -> list[Partition]:
        """Return the spares that are silent for senders which reach all other servers.

        One that listens on loopback, unlike the others, gets a quarter of ``limit`` seconds.
        """
        servers = self._members.servers
        early = find_partitions(senders, servers, limit / 4, now)
        if not early:
            return []
        homes = {sender.machine for sender in senders}
        local = {index for index, server in servers.items() if listens_on_loopback(server.hello)}
        unbound = {i for i in local if len(local) < len(servers) and homes != {servers[i].machine}}
        beside = {index for index, server in servers.items() if server.machine in homes} - unbound
        order = sorted(servers, key=lambda index: (index in unbound, index not in beside, index))
        firsts = [index for index in order if not servers[index].hello.is_further_process]
        spares = (servers.keys() - firsts[: self._members.server_count] - beside) | unbound
        cut_off = {m.incarnation for p in early if p.server not in spares for m in p.members}
        cut_off |= {sender.incarnation for sender in senders if is_isolated(sender)}
        due = unbound | {p.server for p in find_partitions(senders, servers, limit, now)}
        return [
            partition._replace(evict_server=True)
            for partition in early
            if partition.server in spares & due
            and any(member.incarnation not in cut_off for member in partition.members)
        ]

    def delay_return(self, hello: Hello, now: float) -> None:
        """Record that a server has been evicted because it cannot be reached."""
        _, last = self._delays.pop(_identify(hello), (0.0, 0.0))
        self._delays[_identify(hello)] = now, 4 * last or FIRST_DELAY
        if len(self._delays) > _REMEMBERED:
            del self._delays[next(iter(self._delays))]

    def is_delayed(self, hello: Hello, now: float) -> bool:
        """Return whether a process must wait before it registers again."""
        members, delay = self._members, self._delays.get(_identify(hello))
        if delay is None or now >= sum(delay) or members.count_servers() < members.server_count:
            return False
        return all(_identify(m.hello) != _identify(hello) for m in members.servers.values())


def explain_eviction(hello: Hello) -> str:
    """Return the message, with the remedy, for a server that workers cannot reach."""
    remedy = (
        "restart it with --bind ADDRESS, an address of this machine that they can reach"
        if listens_on_loopback(hello)
        else "check --bind and --advertise, open its --port-range in firewalls, and restart it"
    )
    return f"{UNREACHED} at {hello.data}, so the job continues without it; {remedy}"


def _identify(hello: Hello) -> tuple[str, int, str]:
    return hello.machine or hello.host, hello.pid, hello.data
