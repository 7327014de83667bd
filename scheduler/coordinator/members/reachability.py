"""Decides whom to evict when workers report that they cannot reach a server (E9).

A server that more than half of the workers that use it cannot reach is dropped, unless it is the
last one. Otherwise the workers that cannot reach it are, unless ``closed_machines`` applies.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from gradsum.proto.address import is_loopback, parse_address
from gradsum.proto.control import Hello
from gradsum.scheduler.coordinator.members.member import Member

UNREACHED: Final = "workers cannot reach this server"  # begins the Waiting that tells it so
LEFT_OUT: Final = "this server is left out until workers can reach it"  # a Waiting (E9d)
OPEN_PORTS: Final = "open its --port-range in firewalls, and check --bind and --advertise"
EXPIRED: Final = "min_workers_wait has passed"  # begins the Waiting that stops all ranks (E12)
EXPIRY_HINT: Final = "start the job again; raise min_workers_wait, or lower --min-workers"


class Partition(NamedTuple):
    """A network partition between a server and some workers or relays.

    If ``evict_server``, the server is evicted instead of them.
    """

    server: int
    members: tuple[Member, ...]
    evict_server: bool


def find_partitions(
    members: list[Member], servers: dict[int, Member], limit: float, now: float
) -> list[Partition]:
    """Find the servers that a worker or relay has not heard from for ``limit`` seconds.

    Each result lists all members cut off for at least half of ``limit``, because their reports
    arrive at different times. Silence is ignored while a server is too busy to send heartbeats, and
    for equally long afterward.
    """
    found = []
    reported = {number for member in members for number in member.report.silent or ()}
    for number, server in sorted(servers.items()):
        if number not in reported:
            continue
        most = 0.0 if server.busy else now - server.back
        silent = [min(_silence(member, number), most) for member in members]
        off = tuple(m for m, seconds in zip(members, silent, strict=True) if seconds >= limit / 2)
        if any(seconds >= limit for seconds in silent):
            users = sum(uses_server(member, number) for member in members)
            found.append(Partition(number, off, 2 * len(off) > users and len(servers) > 1))
    return found


def is_isolated(member: Member) -> bool:
    """Return whether a member uses only some servers, but several, and hears none of them (C6)."""
    used = member.report.servers or ()
    return len(used) > 1 and all(_silence(member, server) for server in used)


def uses_server(member: Member, server: int) -> bool:
    """Return whether a worker or relay connects to a server (C6)."""
    return member.report.servers is None or server in member.report.servers


@lru_cache(4096)
def listens_on_loopback(server: Hello) -> bool:
    """Return whether only its own machine can connect to a server."""
    return is_loopback(parse_address(server.data).host)


def format_hosts(members: Iterable[Member]) -> str:
    """Return the names of the first few machines of these members."""
    return ", ".join(sorted({member.hello.host for member in members})[:8])


def _silence(member: Member, server: int) -> float:
    return (member.report.silent or {}).get(server, 0.0)
