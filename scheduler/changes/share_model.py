"""ShareModel: the servers' shares that follow from measured links and processors. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from gradsum.scheduler.changes.link_probes import TOP
from gradsum.scheduler.changes.next_plan import locate
from gradsum.scheduler.changes.registry import room
from gradsum.scheduler.changes.survey import Survey
from gradsum.scheduler.members.member import Member
from gradsum.scheduler.plan.placement import balance, slowest, weights

HEADROOM: Final = 0.8
"""The part of a slow spare's rate that is used. A slice takes long there, and so ends a step late
if that machine has a queue."""

MIN_SPARE_GAIN: Final = 1.02  # speedup without which a slow spare gets no share


class Knowledge(NamedTuple):
    """What has been measured.

    Attributes:
        surveys: By the ID of a named site, and ``TOP``.
        processors: The bytes/s of pushes that each machine can sum, if any processor is a limit.
        sum_ratio: The bytes of a sum on the link, divided by those of a push.
        nbytes: The size of the job's tensors, as far as they are registered.
        slice_bytes: The size of their slices.
    """

    surveys: Mapping[str, Survey]
    processors: Mapping[str, float]
    sum_ratio: float = 1.0
    nbytes: int = 0
    slice_bytes: int = 0


class ShareModel:
    """Divides the bytes among ``servers``: first among sites and machines, then within each site.

    Places that are not known to be slow count as equal, so that noise moves no share.

    Attributes:
        homes: The site or machine of each worker.
        hosts: That of each server.
    """

    def __init__(
        self, known: Knowledge, workers: Sequence[Member], servers: Sequence[Member]
    ) -> None:
        self.homes, self.hosts = locate(workers, servers)
        self._known = known
        self._servers = servers
        self._top = top = known.surveys.get(TOP) or Survey()
        self._rates = {
            place: top.rates[place] if place in top.slow else top.usual or 1.0
            for place in (*self.homes, *self.hosts)
        }
        places = {server.machine: host for server, host in zip(servers, self.hosts, strict=True)}
        self._processors: defaultdict[str, float] = defaultdict(float)
        for machine in places.keys() & known.processors.keys():
            self._processors[places[machine]] += known.processors[machine]
        self._slow = top.slow & self._rates.keys()

    @property
    def is_equal(self) -> bool:
        """Whether no site or machine is slower than the others."""
        return not (self._slow or self._processors or self._list_withheld())

    def weigh(self) -> tuple[float, ...]:
        """Return the share of each server."""
        is_usual = self.is_equal and not (self._known.sum_ratio > 1 or self._can_sum_alone())
        if is_usual or not self.homes:
            shares = weights(self.homes, self.hosts)
        else:
            shares = self._divide(self._balance())
        return self.fit_memory(self._relieve_slow_machines(shares))

    def fit_memory(self, shares: tuple[float, ...]) -> tuple[float, ...]:
        """Move to other servers what exceeds both a server's memory and its usual share."""
        if not self._known.nbytes or not room(server.hello for server in self._servers):
            return shares
        counts = Counter(server.machine for server in self._servers)
        limits = [
            max(room([server.hello]) / counts[server.machine] / self._known.nbytes, usual)
            for server, usual in zip(self._servers, weights(self.homes, self.hosts), strict=True)
        ]
        kept = [min(share, limit) for share, limit in zip(shares, limits, strict=True)]
        if (excess := sum(shares) - sum(kept)) < 1e-6:
            return shares
        part = excess / (sum(limits) - sum(kept))
        return tuple(k + part * (limit - k) for k, limit in zip(kept, limits, strict=True))

    def _can_sum_alone(self) -> bool:
        """Return whether there is one training machine, with as much memory as the spares."""
        if len(set(self.homes)) > 1 or not self._top.usual:
            return False
        pairs = list(zip(self._servers, self.hosts, strict=True))
        own = [server.hello for server, host in pairs if host in self.homes]
        spares = [server.hello for server, host in pairs if host not in self.homes]
        return bool(own and spares) and room(own) >= room(spares)

    def _list_withheld(self) -> set[str]:
        """Return the spares that are not measured, if any other machine can sum."""
        spares = self._top.unmeasured.intersection(self.hosts).difference(self.homes)
        return spares if len(spares) < len(set(self.hosts)) else set()

    def weigh_without_spares(self) -> tuple[float, ...] | None:
        """Return the shares if only training machines sum, or None if they have no server."""
        homes = list(dict.fromkeys(self.homes))
        hosts = [home for home in homes if home in self.hosts]
        if not hosts:
            return None
        return self._divide(balance(homes, hosts, self._rates, self._known.sum_ratio))

    def predict_time(self, shares: Sequence[float]) -> float:
        """Return the seconds in which each site or machine pushes a byte, with these shares."""
        time = slowest(self.homes, self.hosts, self._rates, shares, self._known.sum_ratio)
        summed: defaultdict[str, float] = defaultdict(float)
        for host, share in zip(self.hosts, shares, strict=True):
            summed[host] += share
        n = len(set(self.homes))
        return max([time, *(n * summed[host] / rate for host, rate in self._processors.items())])

    def predict_step_time(self, shares: Sequence[float]) -> float:
        """Return the same, with the time by which the last slice of a slow spare ends a step late.

        A slice takes that long whatever the share, so a small model gains nothing from one.
        """
        known, spares = self._known, self._slow.difference(self.homes)
        pairs = zip(self.hosts, shares, strict=True)
        rates = [self._rates[host] for host, share in pairs if share and host in spares]
        if not (rates and known.nbytes):
            return self.predict_time(shares)
        copies = len(set(self.homes)) * known.slice_bytes
        delay = copies / min(rates) - copies / self._top.usual
        return self.predict_time(shares) + delay / known.nbytes

    def _balance(self) -> dict[str, float]:
        """Return each host's share, without the slow spares that would gain next to nothing."""
        homes, hosts = list(dict.fromkeys(self.homes)), list(dict.fromkeys(self.hosts))
        withheld = self._list_withheld()
        hosts = [host for host in hosts if host not in withheld]
        rates, limits, ratio = dict(self._rates), dict(self._processors), self._known.sum_ratio
        spares = set(hosts).difference(homes)
        for spare in spares & self._slow:
            rates[spare] *= HEADROOM
        for spare in spares & limits.keys():
            limits[spare] *= HEADROOM
        best = balance(homes, hosts, rates, ratio, limits)
        limit = MIN_SPARE_GAIN * self.predict_step_time(self._divide(best))
        doubtful = spares & (self._slow | limits.keys())
        for spare in sorted(doubtful, key=lambda name: (best[name], name))[: len(hosts) - 1]:
            hosts.remove(spare)
            found = balance(homes, hosts, rates, ratio, limits)
            if (time := self.predict_step_time(self._divide(found))) <= limit:
                best, limit = found, min(limit, MIN_SPARE_GAIN * time)
        return best

    def _divide(self, parts: Mapping[str, float]) -> tuple[float, ...]:
        counts = Counter(self.hosts)
        return tuple(parts.get(host, 0.0) / counts[host] for host in self.hosts)

    def _relieve_slow_machines(self, shares: tuple[float, ...]) -> tuple[float, ...]:
        """Move the shares of a site's slow machines to its other ones."""
        found = list(shares)
        for site in set(self.hosts):
            indices = [index for index, host in enumerate(self.hosts) if host == site]
            machines = {self._servers[index].machine for index in indices}
            slow = self._find_slow_machines(site, machines)
            kept = [index for index in indices if self._servers[index].machine not in slow]
            if 0 < len(kept) < len(indices):
                each = sum(shares[index] for index in indices) / len(kept)
                for index in indices:
                    found[index] = each if index in kept else 0.0
        return tuple(found)

    def _find_slow_machines(self, site: str, machines: set[str]) -> set[str]:
        survey, processors = self._known.surveys.get(site), self._known.processors
        rates = {machine: processors[machine] for machine in machines & processors.keys()}
        half = max(rates.values(), default=0.0) / 2
        slow = {machine for machine, rate in rates.items() if rate < half}
        return slow | (survey.slow if survey else set())
