"""LinkProbes: has workers probe servers, in rounds of disjoint pairs of machines (F8). No I/O.

One survey compares the sites and the machines that are in none. Each named site of three or more
machines has another, which runs first. Servers on loopback addresses have no link to measure.

Clouds limit each TCP flow. All probes of a job therefore have the same number of connections,
however few processes their two machines have, so that such a limit makes no machine look slow.
"""

from __future__ import annotations

import math
import secrets
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, zip_longest
from typing import Final

from gradsum.proto.control import Probe, Probed
from gradsum.proto.limits import MAX_CONNECTIONS, WORKER_FLOWS
from gradsum.scheduler.coordinator.changes.next_plan import list_participants, locate, server_info
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.reachability import listens_on_loopback
from gradsum.scheduler.links.probe_meter import PROBE_TIMEOUT, fit_probe
from gradsum.scheduler.links.survey import Rounds, Sample, Survey

SECONDS: Final = 0.12  # of a probe
SHARED_SECONDS: Final = 0.4  # of several between two machines, which must mostly overlap
MAX_FLOWS: Final = 8  # pairs of a worker and a server that probe between two machines
TOP: Final = ""  # the name of the survey between sites

Path = tuple[str, str]
"""The machines of a probe's workers and of its servers."""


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


class LinkProbes:
    """Runs the rounds of a job's surveys.

    Attributes:
        surveys: By the ID of a named site, and ``TOP``.
        pairs: The highest rate between a worker's and a server's machine, on quiet links.
        undisturbed: How many of those probes have run alone, with neither end busy.
        checked: The latest rate of each server's machine beside the job's traffic.
        deadline: When the running round times out, or -inf if there is none.
        job_timeout: The shortest timeout of the job's ranks, in seconds.
    """

    def __init__(self, members: Membership, outbox: Outbox) -> None:
        self.surveys: defaultdict[str, Survey] = defaultdict(Survey, {TOP: Survey()})
        self.pairs: dict[Path, float] = {}
        self.undisturbed: Counter[Path] = Counter()
        self.checked: dict[str, float] = {}
        self.deadline = -math.inf
        self.job_timeout = math.inf
        self._members = members
        self._outbox = outbox
        self._hosts: defaultdict[str, list[Host]] = defaultdict(list)  # of each site and machine
        self._rounds: Iterator[tuple[list[Sample], ...]] = iter(())
        self._round: list[tuple[Sample, list[bytes]]] = []  # with the tokens of its flows
        self._flows: dict[bytes, tuple[Member, Member]] = {}  # worker and server, by token
        self._results: dict[bytes, Probed] = {}
        self._count = 0
        self._connections = WORKER_FLOWS  # between the two machines of a probe

    def update_places(self) -> None:
        """Tell the surveys which machines the job has now. It ends any running rounds."""
        self._rounds, self._round, self._flows, self.deadline = iter(()), [], {}, -math.inf
        self._set_hosts(list_hosts(self._members))
        groups = {TOP: list(self._hosts)}
        for site, hosts in list(self._hosts.items()):
            if len(hosts) > 2:  # one pair cannot tell which end is slow
                groups[site] = [host.machine for host in hosts]
                self._hosts.update({host.machine: [host] for host in hosts})
        for site in self.surveys.keys() - groups.keys():
            del self.surveys[site]
        for site, names in groups.items():
            homes = [name for name in names if any(host.workers for host in self._hosts[name])]
            echoes = [name for name in names if any(host.servers for host in self._hosts[name])]
            self.surveys[site].set_places(homes, echoes)

    def _set_hosts(self, hosts: Iterable[Host]) -> None:
        self._hosts.clear()
        most_workers = 1
        for host in hosts:
            self._hosts[host.site].append(host)
            most_workers = max(most_workers, len(host.workers))
        self._connections = min(WORKER_FLOWS * most_workers, MAX_CONNECTIONS)

    def fit_timeout(self, timeout: float) -> None:
        """Set ``job_timeout`` to ``timeout``, or to that of a rank's script if it is shorter."""
        timeouts = (worker.report.timeout for worker in self._members.workers.values())
        self.job_timeout = min([timeout, *filter(None, timeouts)])

    def forget_pairs(self) -> None:
        """Discard the rates between machines, since links have changed."""
        self.pairs.clear()
        self.undisturbed.clear()

    def begin_round(self, samples: list[Sample], hosts: Iterable[Host]) -> None:
        """Prepare to run one round among these hosts, apart from any survey."""
        self._set_hosts(hosts)
        self._rounds = iter([(samples,)])

    def begin(self, procedure: Callable[[Survey], Rounds]) -> None:
        """Prepare to run a procedure within all sites at once, and then between them."""
        top, *sites = map(procedure, self.surveys.values())
        self._rounds = chain(zip_longest(*sites, fillvalue=[]), zip(top))

    def record(self, member: Member, message: Probed) -> bool:
        """Take a worker's result, and return whether it is a rate that was awaited."""
        if message.token not in self._flows or self._flows[message.token][0] is not member:
            return False
        self._results[message.token] = message
        return 0 < message.rate < math.inf

    def advance(self, now: float, *, is_quiet: bool, may_send: bool = True) -> bool:
        """Begin the next round if the last one is over, and return whether one is running."""
        awaited = [ends for token, ends in self._flows.items() if token not in self._results]
        if any(not end.present or end.closed is not None for end in chain(*awaited)):
            self.update_places()  # the loss of one end says nothing about the other
        elif awaited and now < self.deadline:
            return True
        for sample, tokens in self._round:
            self._complete(sample, tokens, is_quiet)
        self._round, self._flows, self._results, self.deadline = [], {}, {}, -math.inf
        self._count += 1
        for sample in chain(*next(self._rounds, ())):
            if may_send:
                self._send(sample)
                self.deadline = now + PROBE_TIMEOUT
        return bool(self._round)

    def _complete(self, sample: Sample, tokens: list[bytes], is_quiet: bool) -> None:
        results = [self._results.get(token, Probed(token, 0.0)) for token in tokens]
        worker, server = self._flows[tokens[0]]
        if all(0 < result.rate < math.inf for result in results):
            sample.rate = sum(result.rate for result in results)
            sample.is_busy = any(result.is_busy or result.is_server_busy for result in results)
            ends = worker.machine, server.machine
            if is_quiet:
                self.pairs[ends] = max(sample.rate, self.pairs.get(ends, 0.0))
                if len(self._round) == 1 and not sample.is_busy:
                    self.undisturbed[ends] += 1
            else:
                self.checked[server.machine] = sample.rate
        text = f"{worker.hello.host} to {server.hello.host}: {sample.rate:.3g} B/s"
        self._outbox.log("debug", f"probe from {text}, busy: {sample.is_busy}")

    def _send(self, sample: Sample) -> None:
        source = self._choose_host([host for host in self._hosts[sample.sender] if host.workers])
        target = self._choose_host([host for host in self._hosts[sample.server] if host.servers])
        flows = list(zip(source.workers, target.servers, strict=False))[:MAX_FLOWS]
        seconds = fit_probe(SECONDS if len(flows) == 1 else SHARED_SECONDS, self.job_timeout)
        tokens = [secrets.token_bytes(16) for _ in flows]
        for index, (token, (worker, server)) in enumerate(zip(tokens, flows, strict=True)):
            self._flows[token] = worker, server
            connections = len(range(index, self._connections, len(flows)))
            info = server_info(server, connections / MAX_CONNECTIONS)
            for member in (server, worker):
                self._outbox.peer(member.peer, Probe(token, info, seconds))
        self._round.append((sample, tokens))

    def _choose_host(self, hosts: list[Host]) -> Host:
        """Return the machine that stands for its site in this round: in turn, if it is not slow."""
        inner = self.surveys.get(hosts[0].site)
        fast = [host for host in hosts if inner is None or host.machine not in inner.slow] or hosts
        return fast[self._count % len(fast)]
