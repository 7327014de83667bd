"""Finds the servers of machines that admit no connection, but can connect to others (E9d).

Such a machine can train, as long as some server is left that all senders hear. A link that has
worked may also have failed in both directions, which is a partition (E9a). So it counts only if
the sender that has lost it can still be reached.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final, NamedTuple

from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.leases import USUAL_LEASE
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.reachability import (
    is_isolated,
    listens_on_loopback,
    uses_server,
)

FIRST_CONTACT: Final = 0.4  # leases for a server that no other machine has ever reached
CLOSED_PER_OPEN: Final = 2  # machines; a sender that loses more at once is itself at fault


class ClosedServer(NamedTuple):
    """A server, the senders on other machines that miss it, and the leases that they wait."""

    server: Member
    witnesses: list[Member]
    leases: float


def find_untried(senders: list[Member], servers: dict[int, Member], planned: int) -> set[int]:
    """Return the servers that no other machine uses, on machines of which it misses another.

    They count as closed too. Those from the index ``planned`` on are in no plan yet.
    """
    missed = _list_missed(senders, servers)
    doubted = {servers[number].machine for number in missed}
    return {
        number
        for number, server in servers.items()
        if server.machine in doubted and number not in missed
        if number >= planned or not _count_users(senders, server)
    }


def has_no_open_server(senders: list[Member], servers: dict[int, Member], number: int) -> bool:
    """Return whether all servers are beside this one, which no other machine has ever reached."""
    machine = servers[number].machine
    if any(server.machine != machine for server in servers.values()):
        return False
    missing = sum(s.machine != machine and number in s.report.unreached for s in senders)
    return 0 < missing == _count_users(senders, servers[number])


def _list_missed(senders: list[Member], servers: dict[int, Member]) -> set[int]:
    return {number for each in senders for number in each.report.silent or ()} & servers.keys()


def _count_users(senders: list[Member], server: Member) -> int:
    """Return how many senders on other machines connect to a server."""
    return sum(s.machine != server.machine and uses_server(s, server.rank) for s in senders)


def find_closed_servers(
    senders: list[Member], servers: dict[int, Member], tolerance: float
) -> dict[int, ClosedServer]:
    """Return the servers that seem closed. Silence of up to ``tolerance`` seconds is ignored."""
    missing: defaultdict[int, list[Member]] = defaultdict(list)
    for sender in senders:
        for number, seconds in (sender.report.silent or {}).items():
            if number in servers and seconds > tolerance:
                missing[number].append(sender)
    heard = servers.keys() - missing.keys()
    if not (missing and heard):
        return {}
    homes = {sender.machine for sender in senders}
    doubted = {servers[number].machine for number in missing}
    clear = {server.machine for server in servers.values()} - doubted
    found = {}
    for number, cut_off in sorted(missing.items()):
        server = servers[number]
        witnesses = [each for each in cut_off if each.machine != server.machine]
        if listens_on_loopback(server.hello) or not witnesses:
            continue
        is_unanimous = len(witnesses) == _count_users(senders, server)
        if not is_unanimous and all(is_isolated(w) and w.machine not in clear for w in witnesses):
            continue
        if any(number in each.report.unreached for each in witnesses):
            found[number] = ClosedServer(server, witnesses, FIRST_CONTACT if is_unanimous else 1.0)
            continue
        works_at_home = server.machine in homes and len(witnesses) == len(cut_off)
        is_one_way = any(each.machine not in doubted for each in witnesses)
        is_credible = is_unanimous or len(doubted) <= CLOSED_PER_OPEN * len(clear)
        if works_at_home and is_one_way and is_credible:
            found[number] = ClosedServer(server, witnesses, 1.0)
    return found


class ClosedServerWatch:
    """Confirms that servers are closed. A partition looks the same while it begins or heals.

    Members whose last message is older than ``silence`` seconds prove nothing.
    """

    def __init__(self, config: Config) -> None:
        self._config, self._lease = config, min(config.lease, USUAL_LEASE)
        self._unclear_at: dict[int, float] = {}  # by a server's incarnation

    def confirm_servers(
        self, senders: list[Member], servers: dict[int, Member], now: float
    ) -> list[ClosedServer]:
        """Return the closed servers of a machine that is overdue, if any. Call it periodically."""
        missed = _list_missed(senders, servers)
        if not missed:
            self._unclear_at.clear()
            return []
        closed = {}
        if all(self._is_current(member, now) for member in (*senders, *servers.values())):
            closed = find_closed_servers(senders, servers, 0.0)
        for number in missed - closed.keys():
            self._unclear_at[servers[number].incarnation] = now
        for each in closed.values():
            if self._is_overdue(each, now):
                return [c for c in closed.values() if c.server.machine == each.server.machine]
        return []

    def _is_current(self, member: Member, now: float) -> bool:
        return member.closed is None and now - member.heard <= self._config.silence

    def _is_overdue(self, closed: ClosedServer, now: float) -> bool:
        server, limit = closed.server, closed.leases * self._lease
        silence = max((each.report.silent or {})[server.rank] for each in closed.witnesses)
        unclear_at = self._unclear_at.get(server.incarnation, server.back)
        return silence >= limit and now - unclear_at >= limit / 2
