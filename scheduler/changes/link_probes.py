"""LinkProbes: has workers probe servers, in rounds of disjoint pairs of machines (F8). No I/O.

One survey compares the sites and the machines that are in none. Each named site of three or more
machines has another, which runs first. Servers on loopback addresses have no link to measure.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from gradsum.proto.control import Probe, Probed
from gradsum.scheduler.changes.next_plan import list_participants, locate, server_info
from gradsum.scheduler.changes.survey import Place, Survey
from gradsum.scheduler.members.member import Member
from gradsum.scheduler.members.membership import Membership
from gradsum.scheduler.members.outbox import Outbox
from gradsum.scheduler.members.reachability import listens_on_loopback
from gradsum.scheduler.transfer.probe_meter import PROBE_TIMEOUT

SECONDS: Final = 0.12  # of a probe
SHARED_SECONDS: Final = 0.4  # of several between two machines, which must mostly overlap
MAX_FLOWS: Final = 8  # between two machines, each from another worker to another server
SURVEY_TIMEOUT: Final = 4.0  # seconds of a pause after which no further round begins
TOP: Final = ""  # the name of the survey between sites


@dataclass(slots=True)
class Host:
    """The connected workers of a machine, and those of its servers that can be probed."""

    machine: str
    site: str
    workers: list[Member] = field(default_factory=list)
    servers: list[Member] = field(default_factory=list)


def list_hosts(members: Membership) -> list[Host]:
    """Return the job's machines, those with workers first and in the order of their ranks."""
    workers = list_participants(members)
    servers = [server for _, server in sorted(members.servers.items())]
    homes, sites = locate(workers, servers)
    hosts: dict[str, Host] = {}
    for worker, site in zip(workers, homes, strict=True):
        host = hosts.setdefault(worker.machine, Host(worker.machine, site))
        if worker.closed is None:
            host.workers.append(worker)
    for server, site in zip(servers, sites, strict=True):
        host = hosts.setdefault(server.machine, Host(server.machine, site))
        if server.closed is None and not listens_on_loopback(server.hello):
            host.servers.append(server)
    return list(hosts.values())


class _League(NamedTuple):
    """A survey, its places, and the machines of each place."""

    survey: Survey
    places: list[Place]
    hosts: dict[str, list[Host]]


class _Pair(NamedTuple):
    """The probes between two machines. ``names`` are their places in ``survey``."""

    survey: Survey
    names: tuple[str, str]
    machines: tuple[str, str]
    hosts: str  # for the log
    tokens: list[bytes]


class LinkProbes:
    """Runs the surveys of a job.

    Attributes:
        surveys: By the ID of a named site, and ``TOP``.
        pairs: The highest rate between a worker's and a server's machine, since the last restart.
    """

    def __init__(
        self, members: Membership, outbox: Outbox, make_token: Callable[[], bytes]
    ) -> None:
        self.surveys: defaultdict[str, Survey] = defaultdict(Survey)
        self.pairs: dict[tuple[str, str], float] = {}
        self._members = members
        self._outbox = outbox
        self._make_token = make_token
        self._round: list[_Pair] = []
        self._awaited: dict[bytes, tuple[Member, Member]] = {}  # worker and server, by token
        self._results: dict[bytes, Probed] = {}
        self._round_end = self._survey_start = 0.0
        self._rounds = 0

    def is_due(self) -> bool:
        """Return whether a machine that can be probed is not measured yet."""
        return any(league.survey.is_due(league.places) for league in self._list_leagues())

    def begin(self, now: float, *, again: bool) -> None:
        """Begin a survey of the machines that are not measured, or ``again`` of all."""
        self.cancel()
        self._survey_start = now
        if again:
            self.pairs.clear()
            for survey in self.surveys.values():
                survey.restart()

    def cancel(self) -> None:
        """Ignore the probes that are running."""
        self._round, self._awaited, self._results = [], {}, {}

    def record(self, member: Member, message: Probed) -> None:
        """Take a worker's result, unless it is late or another's."""
        if message.token in self._awaited and self._awaited[message.token][0] is member:
            del self._awaited[message.token]
            if 0 < message.rate < math.inf:
                self._results[message.token] = message

    def advance(self, now: float, limit: float = math.inf) -> bool:
        """Continue the survey, and return whether it is still running.

        After ``limit`` seconds, the running probes count as failed. What is left remains due.
        """
        elapsed = now - self._survey_start
        if elapsed < limit and self._is_waiting(now):
            return True
        for pair in self._round:
            rate, busy = self._combine(pair)
            pair.survey.add(*pair.names, rate, busy)
            self._outbox.log("debug", f"probe from {pair.hosts}: {rate:.3g} B/s, busy: {busy}")
            if rate:
                self.pairs[pair.machines] = max(rate, self.pairs.get(pair.machines, 0.0))
        self.cancel()
        top, *sites = self._list_leagues()
        for group in (sites, [top]):
            for league in group if elapsed < min(SURVEY_TIMEOUT, limit / 2) else ():
                self._send(league, league.survey.choose_pairs(league.places), now)
            if self._round:
                self._rounds += 1
                return True
            for league in group:
                if league.survey.is_due(league.places):
                    league.survey.conclude(league.places)
        return False

    def recheck(self, names: Container[str], now: float) -> None:
        """Probe these sites and machines beside the job's traffic."""
        self.cancel()
        for league in self._list_leagues():
            self._send(league, league.survey.choose_rechecks(league.places, names), now)

    def find_recovered(self, now: float) -> set[str]:
        """Return the places that the rechecks have found faster, once those are complete."""
        if self._is_waiting(now):
            return set()
        found = set()
        for pair in self._round:
            partner, name = pair.names
            rate = self._combine(pair)[0]
            if pair.survey.has_recovered(name, partner, rate):
                found.add(name)
            elif rate and name in pair.survey.list_failed():
                pair.survey.retry(name)
        self.cancel()
        return found

    def _is_waiting(self, now: float) -> bool:
        if now >= self._round_end:
            return False
        ends = self._awaited.values()
        return any(all(m.present and m.closed is None for m in pair) for pair in ends)

    def _combine(self, pair: _Pair) -> tuple[float, tuple[bool, bool]]:
        """Return a pair's rate, or 0 if a probe has failed, and whether its ends were busy."""
        results = [self._results[token] for token in pair.tokens if token in self._results]
        rate = sum(result.rate for result in results) if len(results) == len(pair.tokens) else 0.0
        return rate, (any(r.is_busy for r in results), any(r.is_server_busy for r in results))

    def _list_leagues(self) -> list[_League]:
        """Return the survey between sites, and then those within sites."""
        sites: defaultdict[str, list[Host]] = defaultdict(list)
        for host in list_hosts(self._members):
            sites[host.site].append(host)
        groups = {TOP: dict(sites)}
        for site, hosts in sites.items():
            if len(hosts) > 2:  # one pair cannot tell which end is slow
                groups[site] = {host.machine: [host] for host in hosts}
        for name in self.surveys.keys() - groups.keys():
            del self.surveys[name]
        leagues = []
        for name, group in groups.items():
            places = [
                Place(place, any(h.workers for h in hosts), any(h.servers for h in hosts))
                for place, hosts in group.items()
            ]
            self.surveys[name].follow(places)
            leagues.append(_League(self.surveys[name], places, group))
        return leagues

    def _send(self, league: _League, pairs: Iterable[tuple[Place, Place]], now: float) -> None:
        """Order the probes of one round."""
        for one, other in pairs:
            sender, echo = (one, other) if one.can_probe(other) else (other, one)
            source = self._choose_host([h for h in league.hosts[sender.name] if h.workers])
            target = self._choose_host([h for h in league.hosts[echo.name] if h.servers])
            flows = list(zip(source.workers, target.servers, strict=False))[:MAX_FLOWS]
            seconds = SECONDS if len(flows) == 1 else SHARED_SECONDS
            tokens = [self._make_token() for _ in flows]
            for token, (worker, server) in zip(tokens, flows, strict=True):
                self._awaited[token] = worker, server
                for member in (server, worker):
                    self._outbox.peer(member.peer, Probe(token, server_info(server), seconds))
            names, machines = (sender.name, echo.name), (source.machine, target.machine)
            hosts = " to ".join(member.hello.host for member in flows[0])
            self._round.append(_Pair(league.survey, names, machines, hosts, tokens))
            self._round_end = now + PROBE_TIMEOUT

    def _choose_host(self, hosts: Sequence[Host]) -> Host:
        """Return the machine that stands for its site in this round: in turn, if it is not slow."""
        inner = self.surveys.get(hosts[0].site)
        fast = [host for host in hosts if inner is None or host.machine not in inner.slow] or hosts
        return fast[self._rounds % len(fast)]
