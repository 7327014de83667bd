"""ShareModel: the servers' shares that follow from measured links and processors. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from gradsum.scheduler.coordinator.changes.link_probes import TOP
from gradsum.scheduler.coordinator.changes.next_plan import locate
from gradsum.scheduler.coordinator.changes.registry import room
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.reachability import listens_on_loopback
from gradsum.scheduler.links.survey import Survey
from gradsum.scheduler.plan.placement import balance, divide_shares, slowest, weights

HEADROOM: Final = 0.8
"""The part of a slow spare's rate that is used. A slice takes long there, and so ends a step late
if that machine has a queue."""

MIN_SPARE_GAIN: Final = 1.02  # speedup without which a slow spare gets no share


class Knowledge(NamedTuple):
    """What has been measured.

    Attributes:
        surveys: By the ID of a named site, and ``TOP``.
        processors: The bytes/s of pushes that a machine can sum, where that has limited the job.
        server_rate: The same for each server of the other machines.
        sum_ratio: The bytes of a sum on the link, divided by those of a push.
        nbytes: The size of the job's tensors, as far as they are registered.
        slice_bytes: The size of their slices.
    """

    surveys: Mapping[str, Survey]
    processors: Mapping[str, float]
    server_rate: float = 0.0
    sum_ratio: float = 1.0
    nbytes: int = 0
    slice_bytes: int = 0


class ShareModel:
    """Divides the bytes among ``servers``: first among sites and machines, then within each site.

    Places that are not known to be slow count as equal, so that noise moves no share.

    Attributes:
        homes: The site or machine of each worker.
        hosts: That of each server.
        is_equal: Whether all of them are measured, and none is slower than the others.
    """

    def __init__(
        self, known: Knowledge, workers: Sequence[Member], servers: Sequence[Member]
    ) -> None:
        self.homes, self.hosts = locate(workers, servers)
        self._known = known
        self._servers = servers
        self._top = top = known.surveys[TOP]
        self._rates = {
            place: top.rates[place] if place in top.slow else top.usual or 1.0
            for place in (*self.homes, *self.hosts)
        }
        self._processors: defaultdict[str, float] = defaultdict(float)
        counts = Counter(zip((server.machine for server in servers), self.hosts, strict=True))
        if any(machine in known.processors for machine, _ in counts):
            for (machine, host), count in counts.items():
                self._processors[host] += known.processors.get(machine, count * known.server_rate)
        self._slow = top.slow & self._rates.keys()
        unmeasured = top.hosts.keys() - top.rates.keys() - set(self.homes)
        hosts = list(dict.fromkeys(self.hosts))
        self._usable = [host for host in hosts if host not in unmeasured] or hosts
        self.is_equal = not (self._slow or self._processors) and self._usable == hosts

    def weigh(self) -> tuple[float, ...]:
        """Return the share of each server."""
        is_usual = self.is_equal and not (self._known.sum_ratio > 1 or self._can_sum_alone())
        shares = weights(self.homes, self.hosts) if is_usual or not self.homes else self._balance()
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
        pairs = list(zip(self._servers, self.hosts, strict=True))
        own = [server.hello for server, host in pairs if host in self.homes]
        spares = [server.hello for server, host in pairs if host not in self.homes]
        if len(set(self.homes)) > 1 or all(map(listens_on_loopback, spares)):
            return False
        return bool(own) and room(own) >= room(spares)

    def weigh_without_spares(self) -> tuple[float, ...]:
        """Return the shares if only training machines sum, provided that they have a server."""
        hosts = [host for host in self._usable if host in self.homes]
        return self._solve(hosts or self._usable)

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

    def _balance(self) -> tuple[float, ...]:
        """Return the shares, without the slow spares that would gain next to nothing."""
        hosts = list(self._usable)
        best = self._solve(hosts)
        limit = MIN_SPARE_GAIN * self.predict_step_time(best)
        parts = dict(zip(self.hosts, best, strict=True))
        spares = (self._slow | self._processors.keys()).intersection(hosts).difference(self.homes)
        for spare in sorted(spares, key=lambda name: (parts[name], name))[: len(hosts) - 1]:
            hosts.remove(spare)
            found = self._solve(hosts)
            if (time := self.predict_step_time(found)) <= limit:
                best, limit = found, min(limit, MIN_SPARE_GAIN * time)
        return best

    def _solve(self, hosts: Sequence[str]) -> tuple[float, ...]:
        """Return the share of each server if only these places sum."""
        rates, limits, homes = dict(self._rates), dict(self._processors), set(self.homes)
        for spare in self._slow - homes:
            rates[spare] *= HEADROOM
        for spare in limits.keys() - homes:
            limits[spare] *= HEADROOM
        parts = balance(list(homes), hosts, rates, self._known.sum_ratio, limits)
        return divide_shares(parts, self.hosts)

    def _relieve_slow_machines(self, shares: tuple[float, ...]) -> tuple[float, ...]:
        """Move the shares of a site's slow machines to its other ones."""
        known, found = self._known, list(shares)
        slow = set(known.processors).union(*(survey.slow for survey in known.surveys.values()))
        for site in set(self.hosts):
            indices = [index for index, host in enumerate(self.hosts) if host == site]
            kept = [index for index in indices if self._servers[index].machine not in slow]
            if 0 < len(kept) < len(indices):
                each = sum(shares[index] for index in indices) / len(kept)
                for index in indices:
                    found[index] = each if index in kept else 0.0
        return tuple(found)
