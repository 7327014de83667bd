"""Delivery of completed sums, which are retained until all readers have consumed them (S4, S5).

A sum is queued once per reader, and again only on a new connection or epoch (C5). No I/O.
"""

from __future__ import annotations

from gradsum.proto import peer
from gradsum.proto.data import RELEASE, Frame
from gradsum.scheduler.plan.policy import SUM
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.flow_control import Links
from gradsum.scheduler.transfer.queue_presets import Schedule
from gradsum.server.protocol.backlog import Backlog
from gradsum.server.protocol.events import Records
from gradsum.server.protocol.level import Level
from gradsum.server.protocol.server_state import ServerState
from gradsum.server.protocol.slot import CompletedRound, Slot

Sum = tuple[Slot, CompletedRound]


class Egress:
    """Sends a server process's completed sums to its clients and tracks their acknowledgments."""

    def __init__(
        self,
        state: ServerState,
        level: Level,
        backlog: Backlog,
        bounds: Bounds,
        schedule: Schedule,
        counters: dict[str, int],
    ) -> None:
        self._state = state
        self._level = level
        self._backlog = backlog
        self.links: Links[Sum] = Links(
            self._build_frame, bounds, schedule, is_server=True, counters=counters
        )

    # -- sending -------------------------------------------------------------------------------

    def enqueue(self, slot: Slot, done: CompletedRound) -> None:
        """Queue a sum for every connected reader that has not acknowledged it."""
        links, item = self.links, (slot, done)
        for rank in done.owed:
            if rank in links.by_peer:
                links.queue.push(rank, done.priority, item)

    def recover(self, rank: int) -> None:
        """Queue every sum that a peer has not acknowledged for retransmission (C5)."""
        for slot in self._state.slots.values():
            if slot.done is not None and rank in slot.done.owed:
                self.links.queue.push(rank, slot.done.priority, (slot, slot.done))

    def _build_frame(self, rank: int, item: Sum) -> Frame | None:
        slot, done = item
        if rank not in done.owed:
            return None
        # For speed, all readers of a sum share the header that was built for the first one.
        if done.header is None or done.header.epoch != self._state.epoch:
            return slot.build_frame(done, rank, self._state.epoch, self.links.by_peer[rank].local)
        return Frame(rank, done.header, done.payload)

    # -- releasing -----------------------------------------------------------------------------

    def acknowledge(self, rank: int, entries: bytes) -> None:
        """Record that a peer has consumed the sums listed in these RELEASE entries."""
        state = self._state
        for key, index, version in RELEASE.iter_unpack(entries):
            # For speed, an existing slot is found without a call.
            slot = state.slots.get((key, index)) or state.slot(key, index)
            if slot is None or slot.gathering is not None:
                self._postpone(rank, slot, peer.Release(RELEASE.pack(key, index, version)))
            elif slot.done is None or slot.done.version != version:
                self.confirm_stable(slot, rank, version)
            elif done := slot.acknowledge(rank, version):
                self.drop(slot, done)

    def drop(self, slot: Slot, done: CompletedRound | None) -> None:
        """Release a sum that all recipients have acknowledged, and request any deferred pushes."""
        if done is not None:
            if self._level.mark_consumed(slot, done):
                self.announce_stable(slot, done.version)
            if slot.deferred:
                self.request_deferred(slot)

    def announce_stable(self, slot: Slot, version: int) -> None:
        """Notify a slice's peers that all receivers have consumed the result of round ``version``.

        The root of a broadcast waits for this notification.
        """
        entry = RELEASE.pack(slot.key, slot.index, version)
        self.links.release(slot.roster.audience, entry, slot.unit.policy.kind != SUM)

    def confirm_stable(self, slot: Slot, rank: int, version: int) -> None:
        """Tell ``rank`` again that all recipients have used this version of a sum, if they have."""
        kept = slot.done is not None and slot.done.version == version
        if version <= slot.base and not kept and self._level.is_stable(slot, version):
            entry = RELEASE.pack(slot.key, slot.index, version)
            self.links.release((rank,), entry, slot.unit.policy.kind != SUM)

    # -- requests ------------------------------------------------------------------------------

    def answer_pull(self, slot: Slot, rank: int, version: int) -> None:
        """Tell a waiting peer why the sum of ``version`` is incomplete, if it is (S5)."""
        if slot.gathering is not None:
            self.links.tell(rank, peer.Open(slot.key, slot.index, version, ()))
        elif (answer := slot.explain_wait(version, self._level)) is not None:
            self.links.tell(rank, answer)

    def send_backup(self, slot: Slot, rank: int, record: peer.Spare) -> None:
        """Send a rank a backup of a running value (a total kept on the servers), or an empty
        reply if it is up to date (R3).
        """
        if slot.gathering is not None:
            self._postpone(rank, slot, record)
        elif (backup := slot.make_backup(rank, record.known)) is not None:
            self.enqueue(slot, backup)

    def request_deferred(self, slot: Slot) -> None:
        """Ask peers to resend the pushes that the slot could not accept on arrival (C4)."""
        for rank, version in slot.deferred.items():
            self.links.tell(rank, peer.Resend(slot.key, slot.index, version))
        slot.deferred.clear()

    def _postpone(self, rank: int, slot: Slot | None, record: peer.Release | peer.Spare) -> None:
        if slot is None or slot.gathering is None:
            self._backlog.park(rank, Records(rank, self._state.epoch, (record,)))
        elif (rank, record) not in slot.gathering.postponed:
            slot.gathering.postponed.append((rank, record))
