"""Planted bugs in what follows the loss of a server (E4, E5); see mutants.py."""

from __future__ import annotations

from gradsum.server.protocol.slot import Slot
from gradsum.server.protocol.takeover import Takeover
from gradsum.worker.protocol.failover import Failover
from gradsum.worker.protocol.receiver import Receiver
from gradsum.worker.protocol.transfers import UnitRound
from tests.sim.mutants import Mutant, Patch, skip


def e4_a_slice_is_opened_before_all_have_reported(patch: Patch) -> None:
    real = Takeover.try_open

    def look(self: Takeover, slot: Slot) -> None:
        if slot.gathering is not None and slot.gathering.reports:
            lowest = min(slot.gathering.reports.values())
            for rank in self._state.reporters(slot.unit.policy):
                slot.gathering.reports.setdefault(rank, lowest)
                slot.gathering.used.setdefault(rank, lowest)
        real(self, slot)

    patch.setattr(Takeover, "try_open", look)


def e4_what_some_have_consumed_is_summed_anew(patch: Patch) -> None:
    real = Takeover.try_open

    def look(self: Takeover, slot: Slot) -> None:
        gathering = slot.gathering
        wanted = self._state.reporters(slot.unit.policy)
        if gathering is not None and wanted <= gathering.reports.keys():
            lowest = min(gathering.reports.values(), default=slot.base)
            gathering.reports = dict.fromkeys(gathering.reports, lowest)
        real(self, slot)

    patch.setattr(Takeover, "try_open", look)


def e4_who_lacks_a_sum_never_gets_it(patch: Patch) -> None:
    def look(self: Takeover, slot: Slot) -> None:
        gathering = slot.gathering
        wanted = self._state.reporters(slot.unit.policy)
        if gathering is not None and wanted <= gathering.reports.keys():
            self._open(slot, gathering, max(gathering.reports.values(), default=slot.base), None)

    patch.setattr(Takeover, "try_open", look)


def e5_a_sum_is_kept_until_it_is_used(patch: Patch) -> None:
    """And not until all others have it."""
    real = Receiver.finish

    def finish(self: Receiver, round_: UnitRound, now: float) -> None:
        real(self, round_, now)
        for flight in round_.flights:
            flight.sum = None

    patch.setattr(Receiver, "finish", finish)


def e5_a_root_keeps_no_copy_of_what_it_broadcasts(patch: Patch) -> None:
    patch.setattr(UnitRound, "keep_source", lambda self: None)


def e2_pushes_stay_with_the_server_that_is_lost(patch: Patch) -> None:
    skip(patch, Failover, "redirect")


TAKEOVER: dict[str, Mutant] = {
    name: value
    for name, value in list(globals().items())
    if callable(value) and name[0] == "e" and name[1:2].isdigit()
}
