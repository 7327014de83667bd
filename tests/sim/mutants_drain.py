"""Planted bugs in the drain of a server (E1); see mutants.py."""

from __future__ import annotations

from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.transfer.flow_control import Links
from gradsum.worker.protocol.used_servers import UsedServers
from tests.sim.mutants import Mutant, Patch, skip


def e1_a_draining_server_keeps_its_slices(patch: Patch) -> None:
    """And is released all the same."""
    patch.setattr(Membership, "staying_servers", property(lambda self: set(self.servers)))


def e1_a_worker_keeps_its_link_to_a_drained_server(patch: Patch) -> None:
    skip(patch, Links, "remove", inside=(UsedServers, "follow"))


DRAIN: dict[str, Mutant] = {
    name: bug for name, bug in list(globals().items()) if name.startswith("e1_")
}
