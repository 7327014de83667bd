"""Keeps the servers of closed machines out of a job, until workers can reach them (E9d).

They keep running and repeat their Hello. Trying one in a plan would stall the job, so a worker that
has missed it probes it instead, at growing intervals.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from gradsum.proto.control import Hello, JobEnd, Probe, Probed, Waiting
from gradsum.proto.plans import ServerInfo
from gradsum.scheduler.coordinator.members.admission import refuse_malformed
from gradsum.scheduler.coordinator.members.member import SERVER, Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.reachability import (
    LEFT_OUT,
    OPEN_PORTS,
    UNREACHED,
    format_hosts,
)
from gradsum.scheduler.links.probe_meter import PROBE_TIMEOUT

FIRST_INTERVAL: Final = 10.0  # seconds between the probes of a server; it doubles
LONGEST_INTERVAL: Final = 300.0
PROBE_SECONDS: Final = 0.05


@dataclass(slots=True)
class _Server:
    hello: Hello
    probe_at: float
    interval: float = FIRST_INTERVAL
    token: bytes = b""  # of its last probe
    is_reached: bool = False


class LeftOutServers:
    """The servers that the running job has left out."""

    def __init__(
        self, members: Membership, outbox: Outbox, make_token: Callable[[], bytes]
    ) -> None:
        self._members, self._outbox, self._make_token = members, outbox, make_token
        self._servers: dict[bytes, _Server] = {}  # by routing ID
        self._witnesses: dict[str, set[str]] = {}  # by machine: those that have missed it
        self._probe_ends = -math.inf

    @property
    def hellos(self) -> list[Hello]:
        """The Hello of each server that is left out."""
        return [server.hello for server in self._servers.values() if not server.is_reached]

    def add_servers(
        self, servers: Sequence[Member], witnesses: Sequence[Member], now: float
    ) -> None:
        """Record servers of one machine that are about to be removed, and warn once of it."""
        first = servers[0]
        if all(_locate(hello) != first.machine for hello in self.hellos):
            self._outbox.log("warning", self._describe(servers, witnesses))
            text = f"{UNREACHED} at {first.hello.data}, so the job continues without it"
            self._outbox.peer(first.peer, Waiting(f"{text}; on this machine, {OPEN_PORTS}"))
        self._witnesses[first.machine] = {witness.machine for witness in witnesses}
        for server in servers:
            entry = self._servers.setdefault(server.peer, _Server(server.hello, now))
            entry.probe_at, entry.is_reached = now + entry.interval, False

    def _describe(self, servers: Sequence[Member], witnesses: Sequence[Member]) -> str:
        first, host = servers[0], servers[0].hello.host
        count = sum(each.machine == first.machine for each in self._members.servers.values())
        effect = "sums nothing"
        if len(servers) < count:
            effect = f"sums with only {count - len(servers)} of its {count} servers"
        return (
            f"{host} {effect}, since {format_hosts(witnesses)} cannot connect to it at "
            f"{first.hello.data}. All workers keep training, on the other servers. To use those "
            f"of {host} too, {OPEN_PORTS}"
        )

    def hold_back(self, peer: bytes, hello: Hello, now: float, *, may_probe: bool) -> bool:
        """Answer a Hello and return True if it is that of a server that must stay out."""
        members, machines = self._members, self._witnesses.get(_locate(hello))
        if hello.role != SERVER or not machines:
            return False
        if members.known(peer, hello) or refuse_malformed(hello):
            return False
        server = self._servers.setdefault(peer, _Server(hello, now))
        workers = [w for w in members.workers.values() if w.present and w.machine in machines]
        if server.is_reached or (not workers and members.places):
            server.is_reached = True
            return False
        self._outbox.peer(peer, Waiting(LEFT_OUT))
        if workers and may_probe and now >= max(server.probe_at, self._probe_ends):
            server.token, self._probe_ends = self._make_token(), now + PROBE_TIMEOUT
            server.interval = min(2 * server.interval, LONGEST_INTERVAL)
            server.probe_at = now + server.interval
            info = ServerInfo(0, 0, hello.data, hello.control, 0.0)
            for receiver in peer, workers[-1].peer:
                self._outbox.peer(receiver, Probe(server.token, info, PROBE_SECONDS))
        return True

    def record_probe(self, message: Probed) -> None:
        """Take the result of a probe, if it is one of these."""
        for server in self._servers.values():
            if server.token and server.token == message.token:
                server.token, server.is_reached = b"", message.rate > 0
                self._probe_ends = -math.inf

    def holds(self, peer: bytes) -> bool:
        """Return whether the server with this routing ID is, or was, left out of the job."""
        return peer in self._servers

    def forget_server(self, peer: bytes) -> None:
        """Forget a server whose connection has closed."""
        self._servers.pop(peer, None)

    def end_job(self, message: JobEnd) -> None:
        """Tell the servers that the job has ended. The next one may have other machines."""
        for peer in self._servers:
            member = self._members.by_peer(peer)
            if member is None or not member.present:
                self._outbox.peer(peer, message)
        self._servers.clear()
        self._witnesses.clear()


def _locate(hello: Hello) -> str:
    return hello.machine or hello.host
