"""Planted bugs in what follows the loss of a server (E4, E5); see mutants.py."""

from __future__ import annotations

from typing import Any

from gradsum.scheduler.plan.slicing import Unit
from gradsum.server.protocol.slot import Slot
from gradsum.server.protocol.takeover import Takeover
from gradsum.worker.protocol.failover import Failover
from gradsum.worker.protocol.receiver import Receiver
from gradsum.worker.protocol.rounds import Flight, UnitRound
from tests.sim.mutants import Mutant, Patch


def e4_a_slice_is_opened_before_all_have_reported(patch: Patch) -> None:
    real = Takeover.look

    def look(self: Takeover, slot: Slot, unit: Unit, now: float) -> None:
        if slot.gathering is not None and slot.gathering.reports:
            lowest = min(slot.gathering.reports.values())
            for rank in self._state.reporters(unit.policy):
                slot.gathering.reports.setdefault(rank, lowest)
        real(self, slot, unit, now)

    patch.setattr(Takeover, "look", look)


def e4_what_some_have_consumed_is_summed_anew(patch: Patch) -> None:
    real = Takeover.look

    def look(self: Takeover, slot: Slot, unit: Unit, now: float) -> None:
        gathering = slot.gathering
        wanted = self._state.reporters(unit.policy)
        if gathering is not None and wanted <= gathering.reports.keys():
            lowest = min(gathering.reports.values(), default=slot.base)
            gathering.reports = dict.fromkeys(gathering.reports, lowest)
        real(self, slot, unit, now)

    patch.setattr(Takeover, "look", look)


def e4_who_lacks_a_sum_never_gets_it(patch: Patch) -> None:
    def look(self: Takeover, slot: Slot, unit: Unit, now: float) -> None:
        gathering = slot.gathering
        wanted = self._state.reporters(unit.policy)
        if gathering is not None and wanted <= gathering.reports.keys():
            self._open(slot, max(gathering.reports.values(), default=slot.base), None)

    patch.setattr(Takeover, "look", look)


def e4_a_report_is_said_once(patch: Patch) -> None:
    patch.setattr(Failover, "repeat", lambda self, now: None)


def e4_a_sum_is_asked_for_once(patch: Patch) -> None:
    patch.setattr(Takeover, "repeat", lambda self, now: None)


def e5_a_sum_is_kept_until_it_is_used(patch: Patch) -> None:
    """And not until all others have it."""
    real = Receiver.finish

    def finish(self: Receiver, round_: UnitRound, now: float) -> None:
        real(self, round_, now)
        round_.release()

    patch.setattr(Receiver, "finish", finish)


def e5_a_root_keeps_no_copy_of_what_it_broadcasts(patch: Patch) -> None:
    patch.setattr(UnitRound, "keep_source", lambda self: None)


def e2_pushes_stay_with_the_server_that_is_lost(patch: Patch) -> None:
    def redirect(self: Failover, stream: Any, unit: Unit) -> None:
        stream.unit = unit
        for round_ in filter(None, (stream.last, stream.round)):
            for flight, slice_ in zip(round_.flights, unit.slices, strict=True):
                _move(flight, slice_)

    patch.setattr(Failover, "_redirect", redirect)


def _move(flight: Flight, slice_: Any) -> None:
    flight.slice = slice_


TAKEOVER: dict[str, Mutant] = {
    name: value
    for name, value in list(globals().items())
    if callable(value) and name[0] == "e" and name[1:2].isdigit()
}
