"""SlowestLink: finds out for ``compression="auto"`` whether a link in use is slow (F8). No I/O.

A path leads from a machine with workers to another one whose servers have a share.

- Any probe can show that its path is fast. All links are fast once such paths connect all machines
  in use, since the links of sites and racks then lie on them too.
- Only repeated probes that run alone, with neither end busy, show that a path is slow.

The probes for the servers' shares count as well. Further ones run only if those prove neither, and
have no effect on the shares. The ranks wait meanwhile, so the links are quiet.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from gradsum.proto.control import Probed
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.changes.link_probes import Host, LinkProbes, Path
from gradsum.scheduler.coordinator.changes.next_plan import list_participants, serving
from gradsum.scheduler.coordinator.changes.share_controller import PAUSE_PART, ShareController
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.links.survey import FAR_BELOW, Sample
from gradsum.scheduler.links.survey_query import FAST, NO_LINKS, NO_RATE, TIMEOUT, SurveyRate

PROOFS: Final = 8
"""Undisturbed probes that show a slow path. Half as many do far below ``FAST``, and again at the
deadline. An overloaded machine can delay several threads in turn, so that none of them seems busy,
but it rarely slows down that many probes in a row."""

MAX_PROBES: Final = 2 * PROOFS  # of one path


class SlowestLink:
    """One question of a job's ranks, who raise an error after ``timeout`` seconds."""

    def __init__(
        self, members: Membership, outbox: Outbox, shares: ShareController, timeout: float
    ) -> None:
        self._members = members
        self._outbox = outbox
        self._shares = shares
        self._probes = LinkProbes(members, outbox)
        self._probes.fit_timeout(timeout)
        self._attempts: Counter[Path] = Counter()
        self._deadline: float | None = None

    def record(self, member: Member, message: Probed) -> None:
        """Take the result of a worker's probe."""
        self._probes.record(member, message)

    def advance(self, plan: PlanMessage, now: float) -> SurveyRate | None:
        """Return the answer, or None while it needs further probes."""
        if self._deadline is None:
            self._deadline = now + min(TIMEOUT, PAUSE_PART * self._probes.job_timeout)
        self._probes.deadline = min(self._probes.deadline, self._deadline)
        if self._probes.advance(now, is_quiet=True):
            return None
        if self._shares.is_probing(now) and now < self._deadline:
            return None
        answer = self._judge(plan, now, is_late=now >= self._deadline)
        self._shares.is_suspended = answer is None
        return answer

    def _judge(self, plan: PlanMessage, now: float, *, is_late: bool) -> SurveyRate | None:
        """Return the answer, or else probe the paths that are most likely to give one."""
        workers = list_participants(self._members)
        servers = self._list_summing(plan)
        homes = list(dict.fromkeys(worker.machine for worker in workers))
        summing = list(dict.fromkeys(server.machine for server in servers))
        if not (homes and summing):  # the job waits for a new server, or is ending
            return NO_RATE if is_late else None
        if len({*homes, *summing}) == 1:
            return NO_LINKS
        rates = self._collect_rates(set(homes), set(summing))
        for path in sorted(rates, key=rates.__getitem__):
            if self._is_slow(path, rates[path], is_late=is_late):
                return SurveyRate(rates[path], is_slow=True)
        groups = _Groups()
        fastest_first = sorted(rates, key=rates.__getitem__, reverse=True)
        fast = [rates[path] for path in fastest_first if rates[path] >= FAST and groups.join(path)]
        unproven = [path for path in _list_neighbors(homes, summing) if groups.join(path)]
        if not unproven:
            return SurveyRate(min(fast))
        unproven = [path for path in unproven if self._attempts[path] < MAX_PROBES]
        if is_late or not unproven:
            return NO_RATE
        hosts = _group_by_machine([*workers, *servers])
        # After a restart of the coordinator, some members have yet to reconnect.
        ready = [path for path in unproven if hosts[path[0]].workers and hosts[path[1]].servers]
        if paths := self._choose_round(ready, rates):
            self._probe(paths, hosts, now)
        return None

    def _list_summing(self, plan: PlanMessage) -> list[Member]:
        """Return the servers that have a share, or else those that stand in for them."""
        numbers = sorted(serving(plan, self._members))
        sharing = [number for number in numbers if plan.servers[number].weight]
        return [self._members.servers[number] for number in sharing or numbers]

    def _collect_rates(self, homes: set[str], summing: set[str]) -> dict[Path, float]:
        """Return the highest rate of each path that has been probed, from either of its ends."""
        rates: dict[Path, float] = {}
        for probes in self._shares.probes, self._probes:
            for path, rate in probes.pairs.items():
                if any(home in homes and other in summing for home, other in (path, path[::-1])):
                    rates[path] = max(rate, rates.get(path, 0.0))
        return rates

    def _is_slow(self, path: Path, rate: float, *, is_late: bool) -> bool:
        proofs = self._shares.probes.undisturbed[path] + self._probes.undisturbed[path]
        needed = PROOFS
        if rate < FAR_BELOW * FAST:
            needed //= 2
        if is_late:
            needed //= 2
        return rate < FAST and proofs >= needed

    def _choose_round(self, paths: list[Path], rates: Mapping[Path, float]) -> list[Path]:
        """Return untried paths that share no machine, or else one path to probe alone."""
        chosen = []
        taken: set[str] = set()
        for path in paths:
            if path not in rates and not self._attempts[path] and taken.isdisjoint(path):
                chosen.append(path)
                taken.update(path)
        if chosen:
            return chosen

        def rank(path: Path) -> tuple[int, float]:
            wasted = self._attempts[path] - self._probes.undisturbed[path]
            return wasted, rates.get(path, FAST)

        return sorted(paths, key=rank)[:1]

    def _probe(self, paths: list[Path], hosts: Mapping[str, Host], now: float) -> None:
        if not self._attempts:
            self._outbox.log("info", 'probing the links for compression="auto"')
        self._attempts.update(paths)
        self._probes.begin_round([Sample(*path) for path in paths], hosts.values())
        self._probes.advance(now, is_quiet=True)


class _Groups:
    """Groups of machines that paths connect (union-find)."""

    def __init__(self) -> None:
        self._parents: dict[str, str] = {}

    def join(self, path: Path) -> bool:
        """Merge the groups of a path's two ends, and return whether they were apart."""
        first, second = map(self._find, path)
        self._parents[first] = second
        return first != second

    def _find(self, machine: str) -> str:
        while (parent := self._parents.setdefault(machine, machine)) != machine:
            self._parents[machine] = self._parents[parent]
            machine = parent
        return machine


def _list_neighbors(homes: list[str], summing: list[str]) -> Iterable[Path]:
    """Yield a chain of paths through all machines. Some may lead from a machine to itself."""
    for index in range(max(len(homes), len(summing))):
        server = summing[index % len(summing)]
        yield homes[index % len(homes)], server
        yield homes[(index + 1) % len(homes)], server


def _group_by_machine(members: Iterable[Member]) -> dict[str, Host]:
    """Return the machines of these workers and servers, each with those that are connected."""
    hosts: dict[str, Host] = {}
    for member in members:
        host = hosts.setdefault(member.machine, Host(member.machine, member.machine))
        if member.closed is None:
            (host.workers if member.is_worker else host.servers).append(member)
    return hosts
