"""Planted bugs in the inheritance of a site's stripes (L8); see mutants.py."""

from __future__ import annotations

from collections.abc import Callable

from gradsum.scheduler.plan import stripes
from gradsum.server.protocol import engine
from gradsum.server.protocol.slot import Slot
from gradsum.worker.protocol.receiver import Receiver
from tests.sim.mutants import Mutant, Patch


def _keep(patch: Patch, find: Callable[[Slot], object], name: str) -> None:
    """Leave the lost shard in one attribute of a part of each slot."""
    real = engine.replace_peers

    def replace_peers(slot, heirs):
        part = find(slot)
        before = getattr(part, name, None)
        real(slot, heirs)
        if part is not None:
            setattr(part, name, before)

    patch.setattr(engine, "replace_peers", replace_peers)


def l8_the_push_of_an_heir_counts_beside_that_of_the_lost_shard(patch: Patch) -> None:
    _keep(patch, lambda slot: slot.open, "contributed")


def l8_an_heir_is_owed_nothing(patch: Patch) -> None:
    _keep(patch, lambda slot: slot.done, "owed")


def l8_an_heir_begins_at_the_fence(patch: Patch) -> None:
    """It does not ask the ranks how far they are."""
    real = stripes.list_heirs
    patch.setattr(stripes, "list_heirs", lambda shards, shard: real(shards, shard)[-1:])


def l8_an_early_sum_outlives_the_index_of_its_shard(patch: Patch) -> None:
    patch.setattr(Receiver, "drop_parked", lambda self, servers: None)


SITES: dict[str, Mutant] = {
    name: value for name, value in list(globals().items()) if name.startswith("l8_")
}
