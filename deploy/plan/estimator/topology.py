"""The links of a job, and how long an all-reduce keeps each of them busy.

Every machine has a full-duplex link and runs servers. The machines of a site also share the site's
link to the other sites, and CPU machines are outside all sites. One copy of the gradients leaves
each training machine. ``placement.balance`` divides the sums among the servers, as in a job.
In one hop, no server has a share.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final, Literal, NamedTuple

from gradsum.deploy.plan.estimator.link_bytes import Ratios
from gradsum.deploy.plan.estimator.rates import GOODPUT
from gradsum.scheduler.plan.placement import balance

_BISECTIONS: Final = 40

Kind = Literal["machine", "spare", "site"]


@dataclass(frozen=True, slots=True)
class Site:
    """A number of training machines, and the Gbit/s of the link that they share."""

    machines: int
    gbps: float


@dataclass(frozen=True, slots=True)
class Network:
    """The links of a job.

    Attributes:
        machines: Gbit/s of each training machine's link, site by site.
        spares: Gbit/s of each CPU machine's link.
        sites: Two or more sites, or none.
        round_trip: The seconds from one site to another and back.
        names_sites: Whether the job has ``--site``, with which each site sums its gradients first.
    """

    machines: tuple[float, ...]
    spares: tuple[float, ...] = ()
    sites: tuple[Site, ...] = ()
    round_trip: float = 0.0
    names_sites: bool = False

    @property
    def ring_gbps(self) -> float:
        """The slowest link of a ring that enters and leaves each machine and each site once."""
        return min([*self.machines, *(site.gbps for site in self.sites)])

    def list_members(self) -> list[range]:
        """Return the numbers of each site's machines."""
        ends = accumulate((site.machines for site in self.sites), initial=0)
        return [range(first, end) for first, end in pairwise(ends)]


class Work(NamedTuple):
    """What an all-reduce sends and sums.

    Attributes:
        gb: The plain size of the gradients.
        find_ratio: Returns how the sum of so many machines' gradients shrinks on a link.
        home_seconds: The time in which a training machine's servers sum one copy of the gradients.
        spare_seconds: The same for a CPU machine.
    """

    gb: float
    find_ratio: Callable[[int], float]
    home_seconds: float
    spare_seconds: float


@dataclass(frozen=True, slots=True)
class LinkLoad:
    """What one link carries in an all-reduce.

    Attributes:
        number: Its position among the links of its kind, from 0.
        share: The fraction of all bytes that the servers behind it sum.
        copies: The bytes in its busier direction, for each plain byte of the gradients.
        seconds: The time for which it is busy.
    """

    kind: Kind
    number: int
    gbps: float
    share: float
    copies: float
    seconds: float


class DividedSum(NamedTuple):
    """An all-reduce that the servers of all machines divide.

    Attributes:
        server_seconds: The time for which the busiest machine's servers work.
    """

    links: tuple[LinkLoad, ...]
    server_seconds: float

    @property
    def link_seconds(self) -> float:
        """The time for which the busiest link is busy."""
        return max(link.seconds for link in self.links)

    @property
    def spare_share(self) -> float:
        """The fraction of all bytes that the CPU machines sum together."""
        return sum((link.share for link in self.links if link.kind == "spare"), 0.0)


def time_link(gbps: float, gb: float) -> float:
    """Return the seconds in which a link carries so many GB in one direction."""
    return gb * 8 / (gbps * GOODPUT)


def divide_sum(network: Network, work: Work) -> DividedSum:
    """Return the loads of an all-reduce."""
    if network.names_sites:
        return _divide_among_sites(network, work)
    return _divide_among_machines(network, work)


def load_one_hop(network: Network, gb: float, ratio: float) -> DividedSum:
    """Return the loads if two machines send their gradients, shrunk by ``ratio``, to each other."""

    def load(kind: Kind, rates: Sequence[float], copies: float) -> Iterator[LinkLoad]:
        for number, gbps in enumerate(rates):
            yield LinkLoad(kind, number, gbps, 0.0, copies, time_link(gbps, copies * gb))

    machines = load("machine", network.machines, ratio)
    spares = load("spare", network.spares, 0.0)
    sites = load("site", [site.gbps for site in network.sites], ratio)
    return DividedSum((*machines, *spares, *sites), 0.0)


def _divide_among_machines(network: Network, work: Work) -> DividedSum:
    """Every machine pushes its own gradients, also across the links between sites."""
    count = len(network.machines)
    traffic = _Traffic(network, work, [1] * count)
    shares = traffic.place(network.machines)
    links = []
    for number, gbps in enumerate(network.machines):
        copies = traffic.count_copies(1, shares[number])
        links.append(traffic.load("machine", number, gbps, shares[number], copies))
    links += traffic.load_spares(shares)
    for number, members in enumerate(network.list_members()):
        share = sum(shares[machine] for machine in members)
        copies = traffic.count_copies(len(members), share)
        links.append(traffic.load("site", number, network.sites[number].gbps, share, copies))
    return DividedSum(tuple(links), traffic.time_servers(shares))


def _divide_among_sites(network: Network, work: Work) -> DividedSum:
    """Every site sums its gradients first, and pushes them as one sender.

    Its machines carry equal parts of that. So a site is limited by its own link, or by the time
    that the traffic within the site leaves to its slowest machine.
    """
    sites = network.list_members()
    traffic = _Traffic(network, work, [len(members) for members in sites])
    inner_copies = [traffic.count_inner_copies(len(members)) for members in sites]
    slowest = [min(network.machines[machine] for machine in members) for members in sites]

    def divide(seconds: float) -> DividedSum:
        """Return the loads if each machine spreads the traffic within its site over that time."""
        rates = []
        for site, gbps, copies in zip(network.sites, slowest, inner_copies, strict=True):
            free = 1 - time_link(gbps, copies * work.gb) / seconds
            rates.append(min(site.gbps, site.machines * gbps * free))
        shares = traffic.place(rates)
        machine_links = []
        site_links = []
        for number, members in enumerate(sites):
            share = shares[number]
            copies = traffic.count_copies(1, share)
            gbps = network.sites[number].gbps
            site_links.append(traffic.load("site", number, gbps, share, copies))
            own_share = share / len(members)
            own_copies = inner_copies[number] + copies / len(members)
            for machine in members:
                gbps = network.machines[machine]
                machine_links.append(traffic.load("machine", machine, gbps, own_share, own_copies))
        links = (*machine_links, *traffic.load_spares(shares), *site_links)
        return DividedSum(links, traffic.time_servers(shares))

    def find_seconds(divided: DividedSum) -> float:
        return max(divided.link_seconds, divided.server_seconds)

    pairs = zip(slowest, inner_copies, strict=True)
    low = max(time_link(gbps, copies * work.gb) for gbps, copies in pairs)
    best = divide(float("inf"))
    high = find_seconds(best)
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        divided = divide(middle)
        if find_seconds(divided) <= middle:
            best = divided
            high = middle
        else:
            low = middle
    return best


class _Traffic:
    """The pushes and sums between the senders, which are machines or sites, and the servers.

    A list of shares has those of the senders, and then those of the CPU machines.

    Args:
        sizes: The number of machines of each sender.
    """

    def __init__(self, network: Network, work: Work, sizes: Sequence[int]) -> None:
        self._spares = network.spares
        self._work = work
        self._senders = len(sizes)
        self._ratios = Ratios(work.find_ratio(max(sizes)), work.find_ratio(sum(sizes)))
        self._serving_seconds = [work.home_seconds / size for size in sizes]
        self._serving_seconds += [work.spare_seconds] * len(network.spares)

    def place(self, sender_gbps: Sequence[float]) -> list[float]:
        """Return the shares with which the all-reduce ends first."""
        push_gb = self._work.gb * self._ratios.push
        # All rates are in pushes of one sender for each second.
        links = {}
        processors = {}
        for number, gbps in enumerate((*sender_gbps, *self._spares)):
            links[str(number)] = 1 / time_link(gbps, push_gb)
            processors[str(number)] = 1 / self._serving_seconds[number]
        hosts = list(links)
        sum_ratio = self._ratios.sum / self._ratios.push
        shares = balance(hosts[: self._senders], hosts, links, sum_ratio, processors)
        return [shares[host] for host in hosts]

    def count_copies(self, senders: int, share: float) -> float:
        """Return the copies in the busier direction of a link with these senders and servers."""
        own = senders * (1 - share)
        served = (self._senders - senders) * share
        sent = own * self._ratios.push + served * self._ratios.sum
        received = own * self._ratios.sum + served * self._ratios.push
        return max(sent, received)

    def count_inner_copies(self, machines: int) -> float:
        """Return the copies that a machine exchanges with the others of a site of that size."""
        with_relays = self._work.find_ratio(1) + self._ratios.sum
        # The site's relays also push to its own servers, which have about an equal share.
        with_servers = (self._ratios.push + self._ratios.sum) / self._senders / machines
        return (1 - 1 / machines) * (with_relays + with_servers)

    def load(self, kind: Kind, number: int, gbps: float, share: float, copies: float) -> LinkLoad:
        """Return the load of a link that carries so many copies."""
        return LinkLoad(kind, number, gbps, share, copies, time_link(gbps, copies * self._work.gb))

    def load_spares(self, shares: Sequence[float]) -> list[LinkLoad]:
        """Return the loads of the CPU machines."""
        links = []
        for number, gbps in enumerate(self._spares):
            share = shares[self._senders + number]
            links.append(self.load("spare", number, gbps, share, self.count_copies(0, share)))
        return links

    def time_servers(self, shares: Sequence[float]) -> float:
        """Return the seconds for which the busiest machine's servers work."""
        pairs = zip(shares, self._serving_seconds, strict=True)
        return self._senders * max(share * seconds for share, seconds in pairs)
