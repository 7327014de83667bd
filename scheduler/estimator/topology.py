"""The load on each link of a network with unequal links or sites, with bytes as a fluid.

Every machine has a full-duplex link. The machines of a site also share the site's link to the other
sites, and spare machines are outside all sites. One copy of the gradients leaves each machine.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final, Literal, NamedTuple

from gradsum.scheduler.estimator.fluid_model import ring_cost
from gradsum.scheduler.estimator.link_bytes import Encoding
from gradsum.scheduler.plan.placement import balance

_NEAR_FASTEST: Final = 0.8  # of the fastest link in a site; a machine below it sums nothing


class Site(NamedTuple):
    """A number of training machines, and the bytes/s of the link that they share."""

    machines: int
    rate: float


@dataclass(frozen=True, slots=True)
class Topology:
    """A network, with rates in bytes/s.

    Attributes:
        machines: The rate of each training machine's link, site by site.
        spares: The rate of each spare machine's link.
        sites: The sites, if there are any.
        per_machine: The number of workers on each training machine.
    """

    machines: tuple[float, ...]
    spares: tuple[float, ...] = ()
    sites: tuple[Site, ...] = ()
    per_machine: int = 1

    def list_members(self) -> list[range]:
        """Return the numbers of each site's machines."""
        ends = accumulate((site.machines for site in self.sites), initial=0)
        return [range(first, end) for first, end in pairwise(ends)]


@dataclass(frozen=True, slots=True)
class LinkLoad:
    """What one link carries.

    Attributes:
        number: Its position among the links of its kind, from 0.
        rate: Bytes/s.
        share: The fraction of all bytes that the servers behind it sum.
        copies: The bytes in its busier direction, for each byte of one worker's gradients.
    """

    kind: Literal["machine", "spare", "site"]
    number: int
    rate: float
    share: float
    copies: float

    @property
    def cost(self) -> float:
        """The seconds for which each byte of one worker's gradients occupies the link."""
        return self.copies / self.rate


def load_ring(network: Topology) -> list[LinkLoad]:
    """Return the loads of a ring that enters and leaves each machine and each site once."""
    copies = ring_cost(len(network.machines), 1.0)
    loads = [LinkLoad("machine", n, rate, 0.0, copies) for n, rate in enumerate(network.machines)]
    loads += [LinkLoad("site", n, site.rate, 0.0, copies) for n, site in enumerate(network.sites)]
    return loads


def load_service(network: Topology, encoding: Encoding, *, names_sites: bool) -> list[LinkLoad]:
    """Return the loads of gradsum, with a server on every machine.

    With ``names_sites`` each site sums its gradients first, and pushes them as one sender.
    """
    traffic = _Traffic(network, encoding, names_sites)
    return [*traffic.load_machines(), *traffic.load_spares(), *traffic.load_sites()]


class _Traffic:
    """The pushes and sums between the senders, which are machines or sites, and the servers."""

    def __init__(self, network: Topology, encoding: Encoding, names_sites: bool) -> None:
        self._network = network
        self._senders = [range(n, n + 1) for n in range(len(network.machines))]
        rates = list(network.machines)
        if names_sites:
            self._senders = network.list_members()
            rates = [
                min(site.rate, sum(network.machines[n] for n in members))
                for site, members in zip(network.sites, self._senders, strict=True)
            ]
        ranks = len(network.machines) * network.per_machine
        self._machine_push, self._sum = encoding.compute_ratios(ranks, network.per_machine)
        self._pushes = [  # each machine's part of its sender's push
            encoding.compute_ratios(ranks, len(members) * network.per_machine).push / len(members)
            for members in self._senders
            for _ in members
        ]
        self._sums = [self._sum / len(members) for members in self._senders for _ in members]
        self._all_pushes, self._all_sums = sum(self._pushes), sum(self._sums)
        self._shares = self._place_sums(rates)

    def _place_sums(self, sender_rates: list[float]) -> list[float]:
        """Return the share of each training machine, and then of each spare."""
        network, count = self._network, len(self._senders)
        rates = {str(n): rate for n, rate in enumerate((*sender_rates, *network.spares))}
        hosts = list(rates)
        sum_ratio = self._all_sums / self._all_pushes
        parts = list(balance(hosts[:count], hosts, rates, sum_ratio).values())
        shares = []
        for members, part in zip(self._senders, parts[:count], strict=True):
            least = _NEAR_FASTEST * max(network.machines[n] for n in members)
            summing = {n for n in members if network.machines[n] >= least}
            shares += [part / len(summing) if n in summing else 0.0 for n in members]
        return shares + parts[count:]

    def load_machines(self) -> Iterator[LinkLoad]:
        """Yield the loads of the training machines, which include the sums within their site."""
        for members in self._senders:
            within = (1 - 1 / len(members)) * (self._machine_push + self._sum)
            for n in members:
                share = self._shares[n]
                copies = within + self._count_copies(share, self._pushes[n], self._sums[n])
                yield LinkLoad("machine", n, self._network.machines[n], share, copies)

    def load_spares(self) -> Iterator[LinkLoad]:
        """Yield the loads of the spare machines."""
        shares = self._shares[len(self._network.machines) :]
        for n, (rate, share) in enumerate(zip(self._network.spares, shares, strict=True)):
            yield LinkLoad("spare", n, rate, share, self._count_copies(share, 0.0, 0.0))

    def load_sites(self) -> Iterator[LinkLoad]:
        """Yield the loads of the links between the sites."""
        for n, members in enumerate(self._network.list_members()):
            share, pushes, sums = (
                sum(values[machine] for machine in members)
                for values in (self._shares, self._pushes, self._sums)
            )
            copies = self._count_copies(share, pushes, sums)
            yield LinkLoad("site", n, self._network.sites[n].rate, share, copies)

    def _count_copies(self, share: float, pushes: float, sums: float) -> float:
        """Return the copies in the busier direction of a link.

        The servers behind it have ``share``. The senders behind it push ``pushes`` copies to all
        servers together, and receive ``sums`` copies.
        """
        out = (1 - share) * pushes + share * (self._all_sums - sums)
        into = (1 - share) * sums + share * (self._all_pushes - pushes)
        return max(out, into)
