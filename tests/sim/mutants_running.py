"""Planted bugs in running values (R1 to R3); see mutants.py."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from gradsum.server.protocol.running_slot import RunningSlot
from gradsum.server.protocol.slot import ByteBudget, CompletedRound, Push, Slot, Verdict
from gradsum.server.protocol.takeover import Takeover
from gradsum.server.reduce.adder import Adder
from gradsum.worker.protocol import failover
from gradsum.worker.protocol.backups import Backups
from tests.sim.mutants import Mutant, Patch


def r1_a_repeated_push_counts_again(patch: Patch) -> None:
    def classify(self: RunningSlot, rank: int, version: int, all_ranks_write: bool) -> Verdict:
        clock = self.clock(rank, version)
        if version == clock:
            self._clocks[rank] -= 1
        return Verdict.COUNTED if version in (clock, clock + 1) else Verdict.DUPLICATE

    patch.setattr(RunningSlot, "classify", classify)


def r1_a_sum_changes_while_it_is_on_its_way(patch: Patch) -> None:
    real = RunningSlot.contribute

    def contribute(
        self: RunningSlot, rank: int, push: Push, adder: Adder, parking: ByteBudget, order: Any
    ) -> Verdict:
        before = self._value
        verdict = real(self, rank, push, adder, parking, order)
        if before is not None and not memoryview(before).readonly:
            memoryview(before)[:] = memoryview(self._value)
            self._value = before
        return verdict

    patch.setattr(RunningSlot, "contribute", contribute)


def r2_who_comes_first_does_not_wait_for_the_seed(patch: Patch) -> None:
    real = RunningSlot.reply_to_push

    def reply_to_push(
        self: RunningSlot, rank: int, priority: int, root: int
    ) -> Iterator[CompletedRound]:
        return real(self, rank, priority, rank)

    patch.setattr(RunningSlot, "reply_to_push", reply_to_push)


def r3_the_first_answer_that_is_reported_is_adopted(patch: Patch) -> None:
    real = Takeover.try_open

    def look(self: Takeover, slot: Slot) -> None:
        gathering = slot.gathering
        if isinstance(slot, RunningSlot) and gathering is not None:
            if self._state.reporters(slot.unit.policy) <= gathering.reports.keys():
                lowest = min((at for at in gathering.reports.values() if at), default=0)
                for rank, at in gathering.reports.items():
                    gathering.reports[rank] = min(at, lowest)
        real(self, slot)

    patch.setattr(Takeover, "try_open", look)


def r3_a_rank_keeps_no_answer(patch: Patch) -> None:
    patch.setattr(failover, "newest", lambda stream, number: (None, 0))


def r3_nobody_keeps_what_only_a_lost_rank_has_read(patch: Patch) -> None:
    patch.setattr(Backups, "guard", lambda self, gone, left: None)


def r3_what_an_adopted_value_has_is_added_again(patch: Patch) -> None:
    def clock(self: RunningSlot, rank: int, version: int) -> int:
        return self._clocks.setdefault(rank, version - 1 if self._adopted else self.base)

    patch.setattr(RunningSlot, "clock", clock)


def r3_memory_that_a_rank_reads_is_used_again(patch: Patch) -> None:
    real = RunningSlot.read

    def read(
        self: RunningSlot, done: CompletedRound, rank: int, *, here: bool
    ) -> tuple[Any, bytes]:
        found = real(self, done, rank, here=here)
        self._kept[rank] = {done.version: found[0]}
        return found

    patch.setattr(RunningSlot, "read", read)


RUNNING: dict[str, Mutant] = {
    name: value for name, value in list(globals().items()) if callable(value) and name[:1] == "r"
}
