"""Reads the links, the sites and the CPU machines from the options of ``gradsum plan``."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Final, NamedTuple

from gradsum.deploy.plan.estimator.topology import Network, Site
from gradsum.deploy.plan.options import DEFAULT_GBPS
from gradsum.errors import ConfigError

_MIN_GBPS: Final = 0.001
_MAX_GBPS: Final = 10_000.0


class Offer(NamedTuple):
    """The CPU machines that a job could rent.

    Attributes:
        counts: The numbers to compare, in ascending order.
        rates: The Gbit/s of all machines, or of each one in the order in which they are added.
        vcpus: Those of each machine, or None if the plan chooses them.
    """

    counts: Sequence[int]
    rates: tuple[float, ...]
    vcpus: int | None

    @property
    def limit(self) -> int | None:
        """The number of machines if each has a rate of its own, and otherwise None."""
        if len(set(self.rates)) > 1:
            return len(self.rates)
        return None

    def list_rates(self, count: int) -> tuple[float, ...]:
        """Return the rate of each of the first ``count`` machines."""
        if self.limit is None:
            return self.rates[:1] * count
        return self.rates[:count]


def has_servers(args: argparse.Namespace) -> bool:
    """Return whether the options ask about CPU machines."""
    return any(value is not None for value in (args.servers, args.spare_gbps, args.plot))


def has_links(args: argparse.Namespace) -> bool:
    """Return whether the options give more than one rate for all links."""
    return len(_get_rates(args)) > 1 or args.spare_gbps is not None or args.sites is not None


def read_network(args: argparse.Namespace) -> Network:
    """Return the links of the training machines. Raise ConfigError for contradictory options."""
    machines = _expand_rates("--gbps", _get_rates(args), args.workers, "--workers")
    if args.nccl_gbps is not None:
        _check_rate("--nccl-gbps", args.nccl_gbps)
    sites = _read_sites(args)
    if not sites:
        return Network(machines)
    round_trip = (args.site_rtt_ms or 0.0) / 1e3
    return Network(machines, sites=sites, round_trip=round_trip, names_sites=True)


def read_offer(args: argparse.Namespace) -> Offer | None:
    """Return the CPU machines to compare, if any. Raise ConfigError for contradictory options."""
    if not has_servers(args):
        return None
    if args.spare_gbps is None:
        rates = _get_rates(args)
        if len(set(rates)) > 1 and args.servers != (0,):
            flag = "--plot" if args.servers is None else "--servers"
            raise ConfigError(
                f"{flag} needs --spare-gbps if --gbps has different rates",
                hint="give the rate of the CPU machines' links",
            )
        return Offer(args.servers or range(args.workers + 1), (min(rates),), args.server_vcpus)
    counts = args.servers or (len(args.spare_gbps),)
    if counts == (0,):
        raise ConfigError("--spare-gbps contradicts --servers 0", hint="leave out one of them")
    rates = _expand_rates("--spare-gbps", args.spare_gbps, counts[-1], "--servers")
    return Offer(counts, rates, args.server_vcpus)


def _get_rates(args: argparse.Namespace) -> tuple[float, ...]:
    return args.gbps or (DEFAULT_GBPS,)


def _read_sites(args: argparse.Namespace) -> tuple[Site, ...]:
    """Return the sites. Like ``gradsum run``, ignore a single one."""
    if args.sites is None:
        for flag in ("--site-gbps", "--site-rtt-ms"):
            if flag in args.given:
                hint = "give the machines of each site, as in --sites 3,3"
                raise ConfigError(f"{flag} needs --sites", hint=hint)
        return ()
    if sum(args.sites) != args.workers:
        raise ConfigError(
            f"--sites has {sum(args.sites)} machines, but --workers is {args.workers}",
            hint="count each training machine in one site, and no CPU machine",
        )
    if len(args.sites) == 1:
        return ()
    if args.site_gbps is None:
        raise ConfigError("--sites needs --site-gbps", hint="give the rate between the sites")
    rates = _expand_rates("--site-gbps", args.site_gbps, len(args.sites), "sites")
    return tuple(map(Site, args.sites, rates, strict=True))


def _expand_rates(flag: str, rates: tuple[float, ...], count: int, what: str) -> tuple[float, ...]:
    """Return a rate for each of ``count`` links, from one for all or one for each."""
    if len(rates) not in (1, count):
        raise ConfigError(
            f"{flag} has {len(rates)} rates for {count} {what}",
            hint="give one rate for all, or one for each; 3x10,1 stands for 10,10,10,1",
        )
    for rate in rates:
        _check_rate(flag, rate)
    return rates * (count // len(rates))


def _check_rate(flag: str, rate: float) -> None:
    if not _MIN_GBPS <= rate <= _MAX_GBPS:
        raise ConfigError(
            f"{flag} {rate:g} is not a rate from {_MIN_GBPS:g} to {_MAX_GBPS:g}",
            hint="give it in Gbit/s, such as 0.2 for 200 Mbit/s",
        )
