"""Checks the sites of a job: all its machines name one, and reach the others that name it (L7)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from gradsum.proto.control import Hello
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.reachability import Partition, find_partitions
from gradsum.scheduler.plan.levels import local_server_index

NAMES_HINT: Final = (
    "give every training machine one site, with --site NAME or GRADSUM_SITE, or give none a site"
)
REACH_HINT: Final = (
    "the machines of a site must reach each other: open their --port-range in firewalls and check "
    "--bind and --advertise, or give these machines different sites"
)


def find_name_conflict(hellos: Iterable[Hello]) -> str | None:
    """Return why the sites of these workers and relays do not fit together, or None."""
    first: Hello | None = None
    by_machine: dict[str, Hello] = {}
    for hello in hellos:
        first = first or hello
        neighbor = by_machine.setdefault(hello.machine or hello.host, hello)
        if bool(hello.site) != bool(first.site):
            return f"{_describe(first)}, but {_describe(hello)}"
        if hello.site != neighbor.site:
            return f"{_describe(neighbor)}, but on the same machine {_describe(hello)}"
    return None


def list_site_members(members: Membership) -> list[Hello]:
    """Return the Hello of each worker, and of each relay on a machine with workers."""
    workers = [worker for worker in members.workers.values() if worker.present]
    homes = {worker.machine for worker in workers}
    relays = [relay for relay in members.relays.members.values() if relay.machine in homes]
    return [member.hello for member in (*workers, *relays)]


def _describe(hello: Hello) -> str:
    site = f"the site {hello.site!r}" if hello.site else "no site"
    return f"a {hello.role} on {hello.host} has {site}"


def find_site_partitions(
    plan: PlanMessage, members: Membership, limit: float, silence: float, now: float
) -> Iterator[tuple[Member, Partition]]:
    """Yield each shard of a site that some of its ranks have not heard for ``limit`` seconds.

    The coordinator must have heard it in the last ``silence`` seconds. Otherwise its lease decides.
    """
    sites: dict[tuple[int, ...], dict[int, Member]] = {}  # by ranks: the shards, by their index
    for entry in plan.machines:
        relay = members.relays.members.get(entry.number)
        if not entry.machine or entry.heir is not None or relay is None:
            continue
        is_heard = relay.closed is None and now - relay.heard <= silence
        if is_heard and relay.incarnation == entry.relays[-1].incarnation:
            index = local_server_index(entry, len(entry.relays) - 1)
            sites.setdefault(entry.ranks, {})[index] = relay
    training = members.training_ranks
    for ranks, shards in sites.items():
        workers = [members.workers[rank] for rank in ranks if rank in training]
        informed = [worker for worker in workers if worker.epoch == plan.epoch]  # indices change
        for partition in find_partitions(informed, shards, limit, now):
            shard = shards[partition.server]
            if _is_closed(shard, partition, informed):
                yield shard, partition._replace(evict_server=True)
            else:
                yield shard, partition


def _is_closed(shard: Member, partition: Partition, workers: list[Member]) -> bool:
    """Return whether no other machine hears a shard, whose own machine hears all others."""
    neighbors = [worker for worker in workers if worker.machine == shard.machine]
    if not neighbors or any(worker.report.silent for worker in neighbors):
        return False
    return len(partition.members) == len(workers) - len(neighbors)
