"""Tracks each machine's relay and builds its plan entries (L1, L4, L7).

Each relay shard has a number, which its replacement inherits. Within a plan every relay process has
its own index, since workers handle a lost relay like a lost server. The relays on the machines of a
site are the shards of one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, count
from operator import attrgetter

from gradsum.proto.control import Hello
from gradsum.proto.plans import Machine, PlanMessage, ServerInfo
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, RELAY, Member
from gradsum.scheduler.plan.levels import after_fence
from gradsum.scheduler.plan.stripes import MAX_STRIPES

RELAYED = "relay"
"""The value of the setting ``local`` with which a worker waits for the relay of its machine."""


class Relays:
    """The coordinator's registry of relays, which sum a machine's tensors before the servers do.

    A relay runs as one or more processes (shards). ``members`` maps job-wide IDs to the current
    ones. ``stand_by`` is set while the job's plan leaves them out (L6). ``list_servers`` returns
    the job's servers.
    """

    def __init__(self, list_servers: Callable[[], Iterable[Member]] = tuple) -> None:
        self._list_servers = list_servers
        self.members: dict[int, Member] = {}
        self.stand_by = False
        self._numbers: dict[tuple[str, int], int] = {}  # by machine and shard
        self._vacant: dict[int, str] = {}  # machines of shards that the journal has as lost

    def number(self, hello: Hello) -> int:
        """Return a relay process's job-wide ID, assigned on first use. Replacements inherit it."""
        machine, _ = seat = _shard_id(hello)
        if seat not in self._numbers:
            taken = {*self._numbers.values(), *self._vacant}
            vacant = (number for number, where in self._vacant.items() if where == machine)
            self._numbers[seat] = next(chain(vacant, (n for n in count() if n not in taken)))
            self._vacant.pop(self._numbers[seat], None)
        return self._numbers[seat]

    def restore(self, relay: Member) -> None:
        """Add a relay from the journal."""
        self.members[relay.rank] = relay
        self._numbers[_shard_id(relay.hello)] = relay.rank

    def resume(self, plan: PlanMessage, workers: Mapping[int, Member]) -> None:
        """After a coordinator restart, reserve lost relay processes' IDs for their replacements."""
        for machine in plan.machines:
            for rank in machine.ranks:
                if rank in workers and machine.number not in self.members:
                    self._vacant[machine.number] = machine.machine or workers[rank].machine

    def reset(self) -> None:
        """Free the IDs of relay processes that are gone, in preparation for the next job."""
        self._numbers = {_shard_id(relay.hello): number for number, relay in self.members.items()}
        self._vacant.clear()
        self.stand_by = False

    def describe_missing(self, workers: Iterable[Member]) -> Iterator[str]:
        """Describe each relay that workers wait for, because it or a shard of it is missing."""
        return (text for _, text in self._find_missing(workers))

    def list_served(self, workers: Sequence[Member]) -> list[Member]:
        """Return those workers that do not wait for a relay."""
        missing = dict(self._find_missing(workers))
        return [w for w in workers if not (w.machine in missing and _requires_relay(w.hello))]

    def _find_missing(self, workers: Iterable[Member]) -> Iterator[tuple[str, str]]:
        there: dict[str, list[Hello]] = {}
        for relay in self.members.values():
            if relay.closed is None:
                there.setdefault(relay.machine, []).append(relay.hello)
        hosts = {w.machine: w.hello.host for w in workers if _requires_relay(w.hello)}
        for machine, host in hosts.items():
            hellos = there.get(machine, [])
            shards = max((hello.world or 1 for hello in hellos), default=1)
            missing = set(range(shards)) - {hello.rank or 0 for hello in hellos}
            if missing:
                which = f"shard {format_ranges(missing)} of " if hellos else ""
                yield machine, f"{which}the relay of {host} (gradsum server --relay)"

    def replaced(self, hello: Hello) -> Member | None:
        """Return the disconnected relay shard that the sender of ``hello`` replaces, or None.

        The old shard gets no time to reconnect, because its workers are blocked.
        """
        if hello.role != RELAY or hello.token:
            return None
        relay = self.members.get(self._numbers.get(_shard_id(hello), -1))
        if relay is None or relay.closed is None or not relay.peer:
            return None
        same = (relay.hello.pid, relay.hello.data) == (hello.pid, hello.data)
        return None if same else relay

    def senders(self, plan: PlanMessage, workers: Iterable[Member]) -> list[Member]:
        """Return the members that push directly to servers: relays, and workers without one."""
        if not plan.machines:
            return list(workers)
        members = {rank for rank, _ in plan.members}
        relayed = {rank for machine in plan.machines for rank in machine.ranks}
        shards = (machine for machine in plan.machines if machine.heir is None)
        here = [shard.number for shard in shards if not members.isdisjoint(shard.ranks)]
        relays = filter(None, map(self.members.get, here))
        return [*relays, *(worker for worker in workers if worker.rank not in relayed)]

    def machines(
        self, workers: Iterable[Member], before: Iterable[Machine] = ()
    ) -> tuple[Machine, ...]:
        """Return the relay entries for the next plan, given the current ones in ``before``.

        If any worker has no relay, each machine uses only one relay process, because only relays
        can split a tensor's slices among several processes.
        """
        known = {machine.number: machine for machine in before}
        there = [worker for worker in workers if worker.state in PARTICIPATING]
        homes = {worker.machine for worker in there}
        has_uplinks = crosses_sites(there, self._list_servers())
        locate = attrgetter("site" if has_uplinks else "machine")
        neighbors: dict[str, list[Member]] = {}
        for worker in there:
            neighbors.setdefault(locate(worker), []).append(worker)
        groups: dict[str, tuple[list[int], list[Member]]] = {}
        for relay in sorted(self.members.values(), key=lambda m: (m.hello.rank or 0, m.machine)):
            if relay.machine not in homes:  # it exits with its launcher
                continue
            if (place := locate(relay)) not in groups:
                ranks = [w.rank for w in neighbors.get(place, ()) if _serves(relay, w)]
                groups[place] = (ranks, [])
            groups[place][1].append(relay)
        all_relayed = sum(len(ranks) for ranks, _ in groups.values()) == len(there)
        found = []
        for ranks, relays in groups.values():
            used = relays[: MAX_STRIPES if all_relayed else 1]
            for shard, relay in enumerate(used if ranks else ()):
                entry = after_fence(relay.rank, ranks, relay_info(relay), known.get(relay.rank))
                machine = relay.machine if relay.hello.site and has_uplinks else ""
                found.append(entry._replace(shard=shard, shards=len(used), machine=machine))
        return tuple(sorted(found))


def crosses_sites(workers: Sequence[Member], servers: Iterable[Member]) -> bool:
    """Return whether gradients must leave a site: to another one, or since it has no server (L7).

    Otherwise its machines send less with a relay each, whatever spares there are outside it.
    """
    sites, homes = {worker.site for worker in workers}, {worker.machine for worker in workers}
    return len(sites) > 1 or not any(s.site in sites or s.machine in homes for s in servers)


def _shard_id(hello: Hello) -> tuple[str, int]:
    """Return a relay process's machine, and its index among that machine's relay processes."""
    return hello.machine or hello.host, hello.rank or 0


def _requires_relay(worker: Hello) -> bool:
    return worker.local == RELAYED or bool(worker.site)


def _serves(relay: Member, worker: Member) -> bool:
    """Return whether ``worker`` sends its gradients through ``relay``, which is in its place.

    A relay started by a launcher exits with it. It therefore serves only workers that requested a
    relay, because their own launchers keep a standby to replace it.
    """
    return _requires_relay(worker.hello) or not (relay.hello.launcher or worker.hello.local)


def relay_info(relay: Member) -> ServerInfo:
    """Return a relay's plan entry, with a placeholder index."""
    hello = relay.hello
    return ServerInfo(0, relay.incarnation, hello.data, hello.control, 0.0)
