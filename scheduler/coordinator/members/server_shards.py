"""Asks a server for its further shards when a job takes it, and admits those (E22).

- A server offers its shards in ``Hello.node_size``. It starts them when a Welcome asks for them, so
  a coordinator that would count each one as a server never gets any.
- They are admitted only to the job of that first process, and leave when the job ends.
- The servers of one machine share what it offers, since each has counted all of its cores.
- A job's first plan waits a moment for them, which saves it a change of plans.
"""

from __future__ import annotations

import math
from typing import Final

from gradsum.proto.control import Hello, JobEnd
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.rendezvous import Rendezvous

GATHER_TIME: Final = 1.0
"""Seconds after the request for which the first plan waits. Shards need a few hundredths."""


class ServerShards:
    """The further shards of the servers of one job."""

    def __init__(self, members: Membership, outbox: Outbox, rendezvous: Rendezvous) -> None:
        self._members = members
        self._outbox = outbox
        self._rendezvous = rendezvous
        self._due = -math.inf

    def request(self, now: float) -> None:
        """Ask each server that the job has taken since the last call for its shards."""
        members = self._members
        if members.job is None or members.ending:
            return
        for server in members.servers.values():
            hello = server.hello
            if hello.node_size <= 1 or hello.is_further_process or hello.run in members.shards:
                continue
            if server.closed is None and not server.is_draining:
                members.shards[hello.run] = max(1, hello.node_size - self._count_neighbors(server))
                self._rendezvous.welcome(server)
                self._due = now + GATHER_TIME

    def _count_neighbors(self, server: Member) -> int:
        """Return the processes that other servers of this one's machine have, or will have."""
        shards = self._members.shards
        others = [
            other.hello
            for other in self._members.servers.values()
            if other.machine == server.machine and other.hello.run != server.hello.run
        ]
        asked = {hello.run for hello in others if hello.run in shards}
        return sum(shards[team] for team in asked) + sum(each.run not in asked for each in others)

    def are_awaited(self, now: float) -> bool:
        """Return whether the job's first plan should wait for shards that are starting."""
        if now >= self._due:
            return False
        shards = self._members.shards.items()
        return any(0 < self._count_processes(team) < wanted for team, wanted in shards)

    def turn_away(self, peer: bytes, hello: Hello) -> bool:
        """Answer a Hello and return True if it is that of a shard that the job does not want."""
        if not hello.is_further_process or self._members.known(peer, hello):
            return False
        if 0 < self._count_processes(hello.run) < self._members.shards.get(hello.run, 0):
            return False
        self._outbox.peer(peer, JobEnd(self._members.job or "", failed=False))
        return True

    def _count_processes(self, team: str) -> int:
        return sum(server.hello.run == team for server in self._members.servers.values())
