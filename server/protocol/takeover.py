"""Takeover: opens slices of a lost server on this one, from what the workers have (E4). No I/O.

- A slice opens when every rank that it concerns has reported the last version that it has consumed,
  or is lost.
- The highest reported version is complete. If some ranks lack it, it is fetched from a rank that
  has it, unchanged, and sent to the others: a consumed sum is never computed again.
- Until then pushes and questions are answered "not open". Afterwards all ranks push the next
  version again.
- Of a running value, the number of pushes in it takes the place of the version (R3).
"""

from __future__ import annotations

from typing import Final

from gradsum.proto import peer
from gradsum.proto.dtypes import fits
from gradsum.scheduler.plan.slicing import Unit
from gradsum.server.protocol.events import Frame
from gradsum.server.protocol.level import Level
from gradsum.server.protocol.outbox import Tell
from gradsum.server.protocol.running_value import RunningValue
from gradsum.server.protocol.shard_state import ShardState
from gradsum.server.protocol.slice_rounds import Done
from gradsum.server.protocol.slot import Slot

AGAIN: Final = 0.5  # s until a missing sum is requested again


class Takeover:
    """Slices that are not open yet. ``tell`` sends a record to a rank."""

    __slots__ = ("_due", "_fetching", "_level", "_state", "_tell")

    def __init__(self, state: ShardState, level: Level, tell: Tell) -> None:
        self._state = state
        self._level = level
        self._tell = tell
        self._fetching: dict[tuple[int, int], Slot] = {}
        self._due = float("inf")

    def next_deadline(self) -> float:
        """When ``repeat`` is due."""
        return self._due if self._fetching else float("inf")

    def reported(self, rank: int, record: peer.Report | peer.RelayReport, now: float) -> None:
        """A peer reports its progress on a slice, again under each new plan."""
        unit = self._state.unit(record.key)
        slot = None if unit is None else self._state.slot(unit, record.slice)
        if unit is not None and slot is not None:
            used = record.used if isinstance(record, peer.RelayReport) else record.version
            self.report(slot, unit, rank, record.version, used, now)

    def report(
        self, slot: Slot, unit: Unit, rank: int, version: int, used: int, now: float
    ) -> None:
        """A peer reports its last consumed version. used: the last one that all of the ranks have
        consumed that it speaks for (L2)."""
        self._tell(rank, peer.Reported(slot.key, slot.index))
        if slot.gathering is not None:
            slot.gathering.reports[rank] = version
            slot.gathering.used[rank] = used
            self.look(slot, unit, now)

    def look(self, slot: Slot, unit: Unit, now: float) -> None:
        """Open the slot if all ranks have reported; request a sum that some lack."""
        gathering, policy = slot.gathering, unit.policy
        wanted = self._state.reporters(policy)
        if gathering is None or not wanted <= gathering.reports.keys():
            return
        reports = {rank: gathering.reports[rank] for rank in sorted(wanted)}
        version = max(reports.values(), default=slot.base)
        used = gathering.used
        readers = reports.keys() & self._state.readers(policy)
        lagging = {rank for rank in readers if used.get(rank, reports[rank]) < version}
        needed = bool(lagging) or self._level.needs_last_sum(slot, unit, version)
        if isinstance(slot, RunningValue):  # who lacks the newest value gets it with its next push
            lagging, needed = set(), version > 0
        holders = [r for r, at in reports.items() if at == version and self._state.reads(policy, r)]
        if not needed or not holders:
            self._open(slot, version, None)
            return
        gathering.lagging = lagging
        if gathering.fetching is None or gathering.fetching[0] not in holders:
            gathering.fetching = (holders[0], version)
            self._fetching[slot.key, slot.index] = slot
            self._ask(slot)
            self._due = min(self._due, now + AGAIN)

    def given(self, slot: Slot, unit: Unit, frame: Frame) -> Done | None:
        """A requested sum has arrived; returns the complete round for the ranks that lack it."""
        header, gathering = frame.header, slot.gathering
        version = header.present if isinstance(slot, RunningValue) else header.version
        if gathering is None or gathering.fetching != (frame.rank, version):
            return None
        payload = frame.payload if header.present else None
        held = 0 if payload is None else memoryview(payload).nbytes
        length = unit.slices[slot.index].length
        if held != header.length or (header.present and not fits(unit.wire, payload, length)):
            return None
        done = Done.given(header.version, payload, header, set(gathering.lagging))
        self._open(slot, header.version, done)
        return done if done.owed else None

    def released(self, slot: Slot, version: int) -> None:
        """A requested sum is not kept any more: all have it."""
        gathering = slot.gathering
        if gathering is not None and gathering.fetching is not None:
            if gathering.fetching[1] == version:
                self._level.told_stable(slot, version)
                self._open(slot, version, None)

    def repeat(self, now: float) -> None:
        """Request missing sums again."""
        if now < self._due:
            return
        self._due = now + AGAIN
        for slot in self._fetching.values():
            self._ask(slot)

    def clear(self) -> None:
        """Forget all requests: a fence was passed, or the job is over."""
        self._fetching.clear()
        self._due = float("inf")

    def _ask(self, slot: Slot) -> None:
        if slot.gathering is not None and slot.gathering.fetching is not None:
            rank, version = slot.gathering.fetching
            self._tell(rank, peer.Fetch(slot.key, slot.index, version))

    def _open(self, slot: Slot, version: int, done: Done | None) -> None:
        self._fetching.pop((slot.key, slot.index), None)
        if isinstance(slot, RunningValue):
            slot.begin(version, done)
            for rank, pushed in slot.early.items():
                self._tell(rank, peer.Resend(slot.key, slot.index, pushed))
            return
        slot.begin(version, done if done is None or done.owed else None)
        for rank in self._state.writers(self._state.policy(slot)):
            self._tell(rank, peer.Resend(slot.key, slot.index, version + 1))
        self._level.reopened(slot, version, done)
