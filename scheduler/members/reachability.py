"""Decides whom to evict when workers report that they cannot reach a server (E9).

A server that more than half of the workers cannot reach is dropped, unless it is the last one.
Otherwise the workers that cannot reach it are.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from gradsum.scheduler.members.member import Member

SILENT: Final = "silent"  # counter of a worker: {number of a server: seconds without a message}
LOOPS: Final = "loops"  # counter: whether its training loop can hand over its state
LEAVES: Final = "leaves"  # counter: whether it was asked to leave, and does so at the next fence
PAUSED: Final = "paused"  # counter: the immediate fence for which it holds back operations, if any
UNREACHED: Final = "workers cannot reach this server"  # begins the Waiting that tells it so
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
    reported = {name for member in members for name in _silent(member)}
    for number, server in sorted(servers.items()):
        if str(number) not in reported:
            continue
        most = 0.0 if server.busy else now - server.back
        silent = [min(_silence(member, number), most) for member in members]
        off = tuple(m for m, seconds in zip(members, silent, strict=True) if seconds >= limit / 2)
        if any(seconds >= limit for seconds in silent):
            found.append(Partition(number, off, 2 * len(off) > len(members) and len(servers) > 1))
    return found


def _silent(member: Member) -> dict[str, Any]:
    """Return the servers that are not responding to this member, according to its heartbeat."""
    silent = member.info.get(SILENT)
    return silent if isinstance(silent, dict) else {}


def _silence(member: Member, server: int) -> float:
    seconds = _silent(member).get(str(server))
    return seconds if isinstance(seconds, float) else 0.0
