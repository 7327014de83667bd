"""The worker's part in moving a lost server's slices to other servers (E4, E5).

The worker reports its latest version of each slice to the new owner. On request it returns,
unchanged, a sum that other ranks are missing. For a running value, the new owner requests the
newest copy that any rank has (R3).
"""

from __future__ import annotations

from collections.abc import Container

from gradsum.proto import peer
from gradsum.proto.limits import MAX_RANKS
from gradsum.scheduler.plan.policy import STATE, Policy
from gradsum.scheduler.plan.slicing import Unit
from gradsum.worker.protocol.backups import newest
from gradsum.worker.protocol.operations import Operations
from gradsum.worker.protocol.phases import Phase
from gradsum.worker.protocol.push_audit import PushAudit
from gradsum.worker.protocol.sender import Sender
from gradsum.worker.protocol.used_servers import UsedServers


class Failover:
    """Reports this rank's progress to the servers that take over from a lost one.

    ``unanswered`` holds the unconfirmed reports, by slice.
    """

    def __init__(
        self, operations: Operations, sender: Sender, servers: UsedServers, audit: PushAudit
    ) -> None:
        self.unanswered: dict[tuple[int, int], peer.Report] = {}
        self._operations = operations
        self._sender = sender
        self._servers = servers
        self._audit = audit
        self._owners: dict[tuple[int, int], int] = {}  # by slice: the new owner that was told

    def clear(self) -> None:
        """Discard all failover reports, when a scheduled plan change takes effect."""
        self.unanswered.clear()
        self._owners.clear()

    def redirect(self) -> None:
        """Reassign the pending and retained sums of a lost server to its replacements."""
        plan, layout = self._operations.plan, self._operations.layout
        if plan is None or layout is None:
            return
        dead = plan.dead
        for key, stream in self._operations.streams.items():
            stream.unit = layout.units[key]
            for round_ in filter(None, (stream.last, stream.backup, stream.round)):
                for flight in round_.flights:
                    if flight.slice.server in dead:
                        flight.slice = stream.unit.slices[flight.slice.number]
        for place in [place for place in self.unanswered if self._owners[place] in dead]:
            del self.unanswered[place]

    def report_all(self) -> None:
        """Tell the replacements of a lost server, once, this rank's latest sum of each slice."""
        plan, layout = self._operations.plan, self._operations.layout
        if plan is None or layout is None or not plan.message.lost:
            return
        rank = self._operations.rank

        def is_own(policy: Policy) -> bool:
            if rank < MAX_RANKS:
                return policy.concerns(rank)
            return rank not in plan.relays or plan.carries(rank, policy)

        for unit, numbers in layout.find_moved(is_own):
            for number in numbers:
                self.report(unit, number)

    def report(self, unit: Unit, index: int) -> None:
        """Tell the replacement of a lost server which sum of a slice this rank last received.

        Do nothing if the slice was not reassigned, or its version is not known yet.
        """
        operations, slice_, place = self._operations, unit.slices[index], (unit.key, index)
        if not slice_.moved or self._owners.get(place) == slice_.server:
            return
        if place in operations.unsure or not operations.concerns(unit.policy):
            return
        stream = operations.streams.get(unit.key)
        version = used = operations.base(unit.key)
        for round_ in filter(None, (stream.last, stream.round) if stream else ()):
            phase = round_.flights[index].phase
            if phase >= Phase.RECEIVED and not round_.abandoned:
                version = round_.version
                used = version - 1 if phase is Phase.RECEIVED else version
        if unit.policy.op == STATE:
            version = used = newest(stream, index)[1]
        self._owners[place] = slice_.server
        self.unanswered[place] = peer.Report(*place, version, used)
        self._servers.add((slice_.server,))
        self._sender.links.tell(slice_.server, self.unanswered[place])

    def recover(self, servers: Container[int]) -> None:
        """Retransmit the failover reports that these servers have not confirmed (C5)."""
        for place, report in self.unanswered.items():
            if self._owners[place] in servers:
                self._sender.links.tell(self._owners[place], report)

    def confirm_report(self, server: int, record: peer.Reported) -> None:
        """Stop retransmitting a failover report that the slice's new server has acknowledged."""
        if self._owners.get((record.key, record.slice)) == server:
            self.unanswered.pop((record.key, record.slice), None)

    def answer_fetch(self, server: int, record: peer.Fetch) -> None:
        """Send a retained sum to the replacement server, for ranks that lack it (E5)."""
        key, index, version = record
        stream = self._operations.stream(key)
        if stream is None or self._owners.get((key, index)) != server:
            return  # meant for a lost relay: the server asks again after this one's report
        if stream.running:
            flight, count = newest(stream, index)
            if flight is not None and flight.sum is not None and count == version:
                header, _ = flight.sum
                self._sender.return_sum(flight, self._audit.build_mask(header))
            return
        rounds = (r for r in (stream.last, stream.round) if r and r.version == version)
        flight = next((round_.flights[index] for round_ in rounds), None)
        if flight is not None and flight.sum is not None:
            self._sender.return_sum(flight)
        elif version <= stream.base or (flight is not None and flight.phase is Phase.STABLE):
            self._sender.links.tell(server, peer.Dropped(*record))
