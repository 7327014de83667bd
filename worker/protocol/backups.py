"""Backup copies of running values, which are accumulators held by the servers (R3). No I/O.

Each rank keeps the last value that it received. A departing rank may hold the only copy that
includes its last push, so the lowest remaining rank fetches the current values. No push is then
lost if a server fails later.
"""

from __future__ import annotations

from collections.abc import Container, Set
from typing import Any

from gradsum.proto import peer
from gradsum.proto.data import Header
from gradsum.scheduler.plan.policy import STATE
from gradsum.scheduler.transfer.flow_control import Links
from gradsum.worker.protocol.operations import Operations
from gradsum.worker.protocol.push_audit import PushAudit
from gradsum.worker.protocol.transfers import Flight, Stream, UnitRound


class Backups:
    """Fetches backup copies of the servers' running values after a rank leaves.

    A running value is a total that the servers keep and add to across steps.
    """

    def __init__(self, operations: Operations, links: Links[Any], audit: PushAudit) -> None:
        self._operations = operations
        self._links = links
        self._audit = audit
        self._wanted: dict[tuple[int, int], None] = {}  # by slice, in order

    def guard(self, gone: Set[int], left: Set[int]) -> None:
        """Request backups of the running values of the ranks in ``gone``.

        Only the lowest remaining rank does so.

        A running value is a total that the servers keep and add to across steps.

        ``left`` holds the departed ranks that are still in the plan.
        """
        plan, layout = self._operations.plan, self._operations.layout
        if not gone or plan is None or layout is None or not self._operations.table.running:
            return
        for unit in layout.units.values():
            policy = unit.policy
            if policy.op != STATE or not any(map(policy.concerns, gone)):
                continue
            if min(set(policy.domain(plan.members)) - left, default=-1) == self._operations.rank:
                self._wanted |= dict.fromkeys((unit.key, each.number) for each in unit.slices)
        self.request(plan.alive)

    def request(self, servers: Container[int]) -> None:
        """Request the outstanding backups of running values from these servers.

        A running value is a total that the servers keep and add to across steps.
        """
        for key, number in self._wanted:
            stream = self._operations.stream(key)
            if stream is not None and (server := stream.unit.slices[number].server) in servers:
                flight, known = newest(stream, number)
                if flight and flight.sum and not self._audit.is_from_owner(flight.sum[0]):
                    known = 0  # the copy lacks the record of the slice's restoration (R5)
                self._links.tell(server, peer.Spare(key, number, known))

    def keep(self, stream: Stream, header: Header, payload: memoryview | None) -> None:
        """Store a backup of a running value, unless this rank has a newer copy.

        A running value is a total that the servers keep and add to across steps.
        """
        self._wanted.pop((header.key, header.slice), None)
        flight, count = newest(stream, header.slice)
        copy = None if flight is None else flight.sum
        if not header.present:
            if flight is not None and copy is not None and self._audit.is_from_owner(copy[0]):
                # The owner confirms that the copy has all pushes up to its present epoch.
                flight.sum = copy[0]._replace(epoch=header.epoch), copy[1]
        elif copy is None or (header.present, header.epoch) > (count, copy[0].epoch):
            self._audit.read_restorations(header)
            stream.backup = stream.backup or UnitRound(stream, 0, ())
            stream.backup.flights[header.slice].sum = header, payload


def newest(stream: Stream | None, number: int) -> tuple[Flight | None, int]:
    """Return this rank's newest copy of a running value's slice, and its count of pushes.

    A running value is a total that the servers keep and add to across steps.
    """
    found: tuple[Flight | None, int] = None, 0
    age = 0, 0
    for round_ in (stream.round, stream.last, stream.backup) if stream is not None else ():
        flight = None if round_ is None else round_.flights[number]
        header = None if flight is None or flight.sum is None else flight.sum[0]
        if header is not None and header.present and (header.present, header.epoch) > age:
            found = flight, header.present
            age = header.present, header.epoch
    return found


def drop_stale_backups(stream: Stream) -> None:
    """Free the backups of a running value that newer results have superseded.

    A running value is a total that the servers keep and add to across steps.
    """
    for flight in () if stream.backup is None else stream.backup.flights:
        if newest(stream, flight.slice.number)[0] is not flight:
            flight.sum = None
