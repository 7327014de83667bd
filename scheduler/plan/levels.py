"""The two-level topology of a job with relays.

Within a machine, workers push to the relay as their only server. Between machines, the relay is one
peer of the servers and represents all of those workers. Both levels have the same slices, since
slicing does not depend on the servers. The topology changes only at fences (L4), though a forced
epoch may replace a relay. A relay may have several shards, each of which is a local server and an
upstream peer (L5, stripes.py). A site is a machine whose shards run on several hosts (L7), so one
of them inherits the stripes of another whose host is lost (L8).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from gradsum.proto.limits import MAX_RANKS
from gradsum.proto.plans import Machine, PlanMessage, ServerInfo


class Peer(NamedTuple):
    """A worker or relay that connects to the servers, and the ranks that it represents."""

    incarnation: int
    ranks: tuple[int, ...]


def local_plan(message: PlanMessage, shards: Sequence[Machine]) -> PlanMessage:
    """Return the plan for one machine's workers, with its relay processes listed as the servers."""
    if len(shards) == 1:
        return message._replace(servers=shards[0].relays, lost=shards[0].lost)
    taken = {
        local_server_index(s, generation): info
        for s in shards
        for generation, info in enumerate(s.relays)
    }
    empty = ServerInfo(0, 0, "", "", 0.0)
    servers = tuple(
        _at_index(taken.get(index, empty), index, 1.0) for index in range(max(taken) + 1)
    )
    lost = (
        (local_server_index(s, generation), known, len(servers))
        for s in shards
        for generation, known, _ in s.lost
    )
    return message._replace(servers=servers, lost=tuple(lost))


def local_server_index(shard: Machine, generation: int) -> int:
    """Return the server index by which local workers address one process of their relay.

    That process is ``shard.relays[generation]``.

    Indices are interleaved, so that replacing one shard does not move the others.
    """
    return generation * shard.shards + shard.shard


def shards_of(message: PlanMessage, rank: int) -> tuple[Machine, ...]:
    """Return the plan entries of a rank's relay processes in order, or () if it has no relay."""
    found = (machine for machine in message.machines if rank in machine.ranks)
    return tuple(sorted(found, key=lambda machine: machine.shard))


def list_heirs(shards: Sequence[Machine], shard: Machine) -> list[Machine]:
    """Return ``shard`` and those that have inherited its stripes in turn. The last one has them."""
    line = [shard]
    while (heir := line[-1].heir) is not None:
        line.append(shards[heir])
    return line


def find_carriers(machines: Iterable[Machine]) -> dict[int, int]:
    """Return, by the peer ID of each relay shard, that of the shard which has its stripes now."""
    relays: dict[tuple[int, ...], list[Machine]] = {}
    for machine in sorted(machines, key=lambda machine: machine.shard):
        relays.setdefault(machine.ranks, []).append(machine)
    return {
        shard.peer: list_heirs(shards, shard)[-1].peer
        for shards in relays.values()
        for shard in shards
    }


def absent_id(rank: int, shard: int) -> int:
    """Return the ID by which a relay shard reports that a rank has called ``join()`` (E7).

    Each shard reports separately, since another may still have pushes of that rank to forward.
    """
    return rank + shard * MAX_RANKS


def speaks_for(message: PlanMessage, peer: int) -> tuple[int, ...]:
    """Return the ranks that a worker or relay represents, for use in errors and warnings."""
    members = dict(message.members)
    for machine in message.machines:
        if machine.peer == peer:
            return tuple(rank for rank in machine.ranks if rank in members)
    return (peer,)


def workers(message: PlanMessage, ranks: Iterable[int]) -> dict[int, Peer]:
    """Return a single-rank Peer for each of ``ranks`` that is a member of the plan."""
    members = dict(message.members)
    return {rank: Peer(members[rank], (rank,)) for rank in ranks if rank in members}


def server_peers(message: PlanMessage) -> dict[int, Peer]:
    """Return the peers that connect to the servers: relays, and workers without a relay.

    They are sorted by lowest rank, which is the order of additions (S6).
    """
    members, found = dict(message.members), {}
    relayed: set[int] = set()
    for machine in message.machines:
        relayed.update(machine.ranks)
        if machine.heir is None and any(rank in members for rank in machine.ranks):
            found[machine.peer] = Peer(machine.relays[-1].incarnation, machine.ranks)
    found |= workers(message, members.keys() - relayed)
    return dict(sorted(found.items(), key=lambda peer: peer[1].ranks))


def after_fence(
    number: int, ranks: Iterable[int], relay: ServerInfo, before: Machine | None = None
) -> Machine:
    """Build the record of a machine's ranks and relay for the next plan.

    ``before`` is its previous entry, whose lost relays become empty placeholders.
    """
    entries = () if before is None else before.relays
    if entries and entries[-1].incarnation == relay.incarnation:
        entries = entries[:-1]
    empty = (ServerInfo(index, 0, "", "", 0.0) for index in range(len(entries)))
    return Machine(number, tuple(sorted(ranks)), (*empty, _at_index(relay, len(entries), 1.0)))


def replace_relay(
    message: PlanMessage, number: int, relay: ServerInfo, tensors: int
) -> PlanMessage:
    """Return the plan with ``relay`` replacing the lost relay of machine ``number``.

    Open rounds carry over. ``tensors`` is the current length of the tensor table.
    """

    def with_successor(machine: Machine) -> Machine:
        if machine.number != number:
            return machine
        index = len(machine.relays)
        return machine._replace(
            relays=(*machine.relays, _at_index(relay, index, 0.0)),
            lost=(*machine.lost, (index - 1, tensors, index + 1)),
        )

    return message._replace(machines=tuple(map(with_successor, message.machines)))


def pass_on_stripes(message: PlanMessage, number: int, heir: int, tensors: int) -> PlanMessage:
    """Return the plan in which shard ``heir`` has the stripes of the lost shard ``number`` (L8).

    Open rounds carry over. ``tensors`` is the current length of the tensor table.
    """

    def with_heir(machine: Machine) -> Machine:
        if machine.number != number:
            return machine
        count = len(machine.relays)
        return machine._replace(lost=(*machine.lost, (count - 1, tensors, count)), heir=heir)

    return message._replace(machines=tuple(map(with_heir, message.machines)))


def _at_index(relay: ServerInfo, index: int, weight: float) -> ServerInfo:
    return relay._replace(number=index, weight=weight)
