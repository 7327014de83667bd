"""Recovery of a lost server's slices from the state that the workers hold (E4). No I/O.

- A slice reopens once each of its ranks has reported the last version it consumed, or is lost.
- The highest reported version is complete. If some ranks are missing it, it is fetched from a rank
  that has it and forwarded unchanged: a consumed sum is never recomputed.
- Pushes and requests that arrive earlier are processed when the slice reopens (C4).
- For a running value, the number of pushes in it serves as the version (R3).
"""

from __future__ import annotations

from gradsum.errors import ProtocolError
from gradsum.proto import peer
from gradsum.proto.data import Frame
from gradsum.proto.dtypes import fits
from gradsum.scheduler.plan.policy import SUM
from gradsum.server.protocol.egress import Egress
from gradsum.server.protocol.level import Level
from gradsum.server.protocol.server_state import ServerState
from gradsum.server.protocol.slot import CompletedRound, Slot, TakeoverState


class Takeover:
    """Recovers the state of slices inherited from a lost server, using the workers' reports."""

    def __init__(self, state: ServerState, level: Level, egress: Egress) -> None:
        self._state = state
        self._level = level
        self._egress = egress
        self._tell = egress.links.tell

    def record_report(self, slot: Slot, rank: int, report: peer.Report) -> None:
        """Record the last version that a peer has of a lost server's slice, and try to resume
        summing.
        """
        self._tell(rank, peer.Reported(slot.key, slot.index))
        gathering = slot.gathering
        if gathering is not None:
            gathering.reports[rank], gathering.used[rank] = report.version, report.used
            if gathering.fetching is not None and gathering.fetching[0] == rank:
                gathering.fetching = None  # the successor of a relay can answer only now
            self.try_open(slot)

    def try_open(self, slot: Slot) -> None:
        """Resume summing a lost server's slice once all peers have reported their progress.

        If some are missing its last sum, first request a copy from a peer that has it.
        """
        gathering, policy = slot.gathering, slot.unit.policy
        wanted = self._state.reporters(policy)
        if gathering is None or not wanted <= gathering.reports.keys():
            return
        reports = {rank: gathering.reports[rank] for rank in sorted(wanted)}
        version = max(reports.values(), default=slot.base)
        lagging = {r for r in reports.keys() & slot.roster.readers if gathering.used[r] < version}
        if policy.kind != SUM and reports.get(policy.root) == version and not lagging:
            # A root reports only a stable broadcast. Its next one would overtake a repeated push.
            self._level.mark_stable(slot, version)
            self._open(slot, gathering, version, None)
            return
        recipients = slot.plan_recovery(version, lagging, self._level)
        holders = [r for r, at in reports.items() if at == version and self._state.reads(policy, r)]
        if recipients is None or not holders:
            self._open(slot, gathering, version, None)
            return
        gathering.lagging = recipients
        if gathering.fetching not in [(rank, version) for rank in holders]:
            gathering.fetching = (holders[0], version)
            self._tell(holders[0], peer.Fetch(slot.key, slot.index, version))

    def adopt_sum(self, slot: Slot, frame: Frame) -> None:
        """Resume summing a lost server's slice, using a worker's copy of its last sum."""
        header, gathering = frame.header, slot.gathering
        version = slot.reported_version(header)
        if gathering is None or gathering.fetching != (frame.peer, version):
            return
        payload = frame.payload or b"" if header.present else None
        if header.present and not fits(slot.wire, payload, slot.length):
            raise ProtocolError(
                f"rank {frame.peer} sent an invalid copy of a lost server's sum: {header} is not "
                f"a sum of {slot.length} bytes of {slot.wire}"
            )
        if slot.mask_bytes and len(header.mask) != slot.mask_bytes:
            raise ProtocolError(
                f"rank {frame.peer} sent an invalid copy of a lost server's sum: {header} is "
                "missing the mask of its packed buffer"
            )
        done = CompletedRound.from_header(header.version, payload, header, set(gathering.lagging))
        self._open(slot, gathering, header.version, done)

    def open_stable(self, slot: Slot, version: int) -> None:
        """Resume summing a lost server's slice without its last sum, which no rank has or needs
        anymore.
        """
        gathering = slot.gathering
        if gathering is not None and gathering.fetching and gathering.fetching[1] == version:
            self._level.mark_stable(slot, version)
            self._open(slot, gathering, version, None)

    def recover(self, rank: int) -> None:
        """Resend a peer's unanswered requests for copies of a lost server's sums (C5)."""
        for slot in self._state.slots.values():
            fetching = None if slot.gathering is None else slot.gathering.fetching
            if fetching is not None and fetching[0] == rank:
                self._tell(rank, peer.Fetch(slot.key, slot.index, fetching[1]))

    def _open(
        self, slot: Slot, gathering: TakeoverState, version: int, done: CompletedRound | None
    ) -> None:
        slot.reopen(version, done, self._level)
        if slot.done is not None:
            self._egress.enqueue(slot, slot.done)
        for rank, record in gathering.postponed:
            if isinstance(record, peer.Release):
                self._egress.acknowledge(rank, record.entries)
            else:
                self._egress.send_backup(slot, rank, record)
        self._egress.request_deferred(slot)
