"""The options of ``gradsum plan`` that describe unequal links and sites."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from gradsum.deploy.plan.quantities import parse_gbps
from gradsum.errors import ConfigError
from gradsum.scheduler.estimator.topology import Site, Topology

MAX_MACHINES: Final = 10_000
"""Maximum number of workers or servers to plan for."""

MIN_GBPS: Final = 1e-6
MAX_GBPS: Final = 1e6
MAX_ROUND_TRIP_MS: Final = 60_000.0

_T = TypeVar("_T")


def parse_list(text: str, parse: Callable[[str], _T]) -> tuple[_T, ...]:
    """Parse values that are separated by commas, where ``3x10`` stands for ``10,10,10``."""
    values: list[_T] = []
    for part in text.split(","):
        count, times, value = part.rpartition("x")
        repeats = parse_count(count) if times else 1
        values += [parse(value)] * repeats
        if len(values) > MAX_MACHINES:
            raise argparse.ArgumentTypeError(f"the list has more than {MAX_MACHINES} values")
    return tuple(values)


def parse_count(text: str, most: int = MAX_MACHINES) -> int:
    """Parse a whole number from 1 to ``most``."""
    if not text.isascii() or not text.isdigit() or not 1 <= float(text) <= most:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 1 to {most}")
    return int(text)


def parse_positive(text: str) -> float:
    """Parse a finite number above 0."""
    value = _parse_float(text)
    if not 0 < value < math.inf:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number above 0")
    return value


def parse_rates(text: str) -> tuple[float, ...]:
    """Parse a list of link rates."""
    return parse_list(text, parse_gbps)


def _parse_round_trip(text: str) -> float:
    value = _parse_float(text)
    if not 0 <= value <= MAX_ROUND_TRIP_MS:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a number from 0 to {MAX_ROUND_TRIP_MS:g}"
        )
    return value


def _parse_float(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return math.nan


def add_network_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options for spare machines and sites to the parser."""
    parser.add_argument(
        "--spare-gbps",
        type=parse_rates,
        metavar="G,...",
        help="rate of each spare CPU machine's link in Gbit/s",
    )
    parser.add_argument(
        "--sites",
        type=lambda text: parse_list(text, parse_count),
        metavar="N,...",
        help="number of worker machines in each site, such as 3,3",
    )
    parser.add_argument(
        "--site-gbps",
        type=parse_rates,
        metavar="G,...",
        help="rate of a site's link to the other sites in Gbit/s: one for all, or one for each",
    )
    parser.add_argument(
        "--site-rtt-ms",
        type=_parse_round_trip,
        metavar="MS",
        help="round trip between the sites in ms",
    )


def describes_network(args: argparse.Namespace) -> bool:
    """Return whether the options give more than one rate for all links."""
    given = args.spare_gbps, args.sites, args.site_gbps, args.site_rtt_ms
    return len(args.gbps) > 1 or any(value is not None for value in given)


def read_topology(args: argparse.Namespace, bytes_per_gbit: float) -> Topology:
    """Return the network of the options. Raise ConfigError if they contradict each other."""
    _refuse_simulation_options(args)
    if args.workers < 2:
        raise ConfigError(
            "unequal links and sites need at least 2 worker machines", hint="raise --workers"
        )

    def convert(option: str, rates: Sequence[float], count: int, what: str) -> tuple[float, ...]:
        return tuple(rate * bytes_per_gbit for rate in _expand_rates(option, rates, count, what))

    machines = convert("--gbps", args.gbps, args.workers, "worker machines")
    spares = convert("--spare-gbps", args.spare_gbps or args.gbps, _count_spares(args), "--servers")
    sizes = _read_site_sizes(args)
    uplinks = convert("--site-gbps", args.site_gbps, len(sizes), "sites")
    return Topology(machines, spares, tuple(map(Site, sizes, uplinks)), args.workers_per_machine)


def _expand_rates(option: str, rates: Sequence[float], count: int, what: str) -> list[float]:
    """Return a rate for each of ``count`` links, from one for all or one for each."""
    if not count:
        return []
    if len(rates) not in (1, count):
        raise ConfigError(
            f"{option} has {len(rates)} rates for {count} {what}",
            hint="give one rate for all, or one for each; 3x10,1 stands for 10,10,10,1",
        )
    for rate in rates:
        if not MIN_GBPS <= rate <= MAX_GBPS:
            raise ConfigError(
                f"{option} has the rate {rate:g}, which is not from {MIN_GBPS:g} to {MAX_GBPS:g}",
                hint="give rates in Gbit/s, such as 0.2 for 200 Mbit/s",
            )
    return list(rates) * (count // len(rates))


def _count_spares(args: argparse.Namespace) -> int:
    if args.servers is None:
        return len(args.spare_gbps or ())
    if len(args.servers) > 1:
        raise ConfigError(
            "--servers takes one number with unequal links or sites",
            hint="plan each number of spare machines with a command of its own",
        )
    count: int = args.servers[0]
    if args.spare_gbps and not count:
        raise ConfigError("--spare-gbps contradicts --servers 0", hint="leave out one of them")
    if count and not args.spare_gbps and len(args.gbps) > 1:
        raise ConfigError(
            "--servers needs --spare-gbps if --gbps has several rates",
            hint="give the rate of the spare machines' links",
        )
    return count


def _read_site_sizes(args: argparse.Namespace) -> tuple[int, ...]:
    if args.sites is None:
        if args.site_gbps is not None or args.site_rtt_ms is not None:
            option = "--site-gbps" if args.site_gbps else "--site-rtt-ms"
            raise ConfigError(
                f"{option} needs --sites", hint="give the machines of each site, as in --sites 3,3"
            )
        return ()
    sizes: tuple[int, ...] = args.sites
    if len(sizes) < 2:
        raise ConfigError(
            "--sites names only one site", hint="give the machines of each site, as in --sites 3,3"
        )
    if sum(sizes) != args.workers:
        raise ConfigError(
            f"--sites has {sum(sizes)} machines, but --workers is {args.workers}",
            hint="count each worker machine in one site, and no spare machine",
        )
    if args.site_gbps is None:
        raise ConfigError("--sites needs --site-gbps", hint="give the rate between the sites")
    return sizes


def _refuse_simulation_options(args: argparse.Namespace) -> None:
    given = {
        "--plot": args.plot is not None,
        "--costs": args.costs not in (None, "none"),
        "--frame-us": "--frame-us" in args.given,
        "--cores": args.cores is not None,
        "--shards": args.shards != 1,
        "--io-threads": args.io_threads != 1,
    }
    for option, is_given in given.items():
        if is_given:
            raise ConfigError(
                f"{option} does not apply to unequal links or sites, whose estimate counts only "
                "the links",
                hint="leave it out, or plan with one rate for all links",
            )
