"""The estimates of ``gradsum plan`` for unequal links and sites, and their text report.

gradsum and the ring both carry DistributedDataParallel's buckets without overhead, at the pace of
their busiest link, and wait for one round trip in each step.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Final

from gradsum.deploy.commands.status import columns
from gradsum.scheduler.estimator.fluid_model import iteration
from gradsum.scheduler.estimator.link_bytes import PRECISIONS, Encoding
from gradsum.scheduler.estimator.profiles import Profile
from gradsum.scheduler.estimator.topology import LinkLoad, Topology, load_ring, load_service

_NAMED_LINKS: Final = 2  # ranges of limiting links that a line names
_LEAST_GAIN: Final = 1.02  # of --site, below which the report does not recommend it


@dataclass(frozen=True, slots=True)
class NetworkEstimate:
    """The estimate for one way to sum the gradients.

    Attributes:
        seconds: The step time.
        transfer_seconds: The time for which the gradients occupy the busiest link.
        gain: The ring's ``seconds`` divided by these.
        transfer_gain: The same for ``transfer_seconds``: the gain if nothing else takes time.
        limited_by: The busiest links, such as "machine 3".
        links: The load of every link.
    """

    seconds: float
    transfer_seconds: float
    gain: float
    transfer_gain: float
    limited_by: tuple[str, ...]
    links: tuple[LinkLoad, ...]


@dataclass(frozen=True, slots=True)
class NetworkReport:
    """The results and inputs of ``gradsum plan`` for a network, in bytes and seconds.

    Attributes:
        assumed: Whether ``compute`` is a default rather than given.
        gradsum: The job with all its machines, and with ``--site`` if there are sites.
        without_spares: The same job without its spare machines, if it has any.
        without_site: The same job without ``--site``, if there are sites.
        site_gain: The step time without ``--site`` divided by that with it.
    """

    model: str
    nbytes: int
    workers: int
    workers_per_machine: int
    encoding: Encoding
    compute: float
    assumed: bool
    round_trip: float
    ring: NetworkEstimate
    gradsum: NetworkEstimate
    without_spares: NetworkEstimate | None
    without_site: NetworkEstimate | None
    site_gain: float | None


def estimate_network(
    shape: Profile, network: Topology, encoding: Encoding, step: float | None, round_trip: float
) -> NetworkReport:
    """Compare gradsum with a ring on the same network.

    Args:
        shape: The model, with the bytes of its gradients in memory.
        network: The machines and their links.
        encoding: The form in which gradsum sends the gradients. The ring sends them as they are.
        step: The compute time in seconds. None assumes the time of one plain copy of the gradients
            on the slowest training machine's link.
        round_trip: The seconds of the longest round trip.
    """
    compute = shape.nbytes / min(network.machines) if step is None else step
    paced = shape.paced(compute)

    def estimate(links: Sequence[LinkLoad], ring: NetworkEstimate | None) -> NetworkEstimate:
        cost = max(link.cost for link in links)
        seconds = iteration(paced, cost, urgent=False, barrier=True, buckets=True) + round_trip
        transfer = cost * shape.nbytes
        gains = (ring.seconds / seconds, ring.transfer_seconds / transfer) if ring else (1.0, 1.0)
        limits = tuple(_name_links([link]) for link in _find_busiest(links))
        return NetworkEstimate(seconds, transfer, *gains, limits, tuple(links))

    ring = estimate(load_ring(network), None)

    def estimate_service(variant: Topology, *, names_sites: bool) -> NetworkEstimate:
        compressed = encoding.payload_bits / encoding.gradient_bits
        links = load_service(variant, encoding, names_sites=names_sites)
        return estimate([replace(link, copies=link.copies * compressed) for link in links], ring)

    has_sites = bool(network.sites)
    ours = estimate_service(network, names_sites=has_sites)
    without_spares = without_site = None
    if network.spares:
        without_spares = estimate_service(replace(network, spares=()), names_sites=has_sites)
    if has_sites:
        without_site = estimate_service(network, names_sites=False)
    return NetworkReport(
        model=shape.name,
        nbytes=shape.nbytes,
        workers=len(network.machines),
        workers_per_machine=network.per_machine,
        encoding=encoding,
        compute=compute,
        assumed=step is None,
        round_trip=round_trip,
        ring=ring,
        gradsum=ours,
        without_spares=without_spares,
        without_site=without_site,
        site_gain=without_site.seconds / ours.seconds if without_site else None,
    )


def describe_network(found: NetworkReport, bytes_per_gbit: float) -> Iterator[str]:
    """Yield the report as lines of text."""
    members = f"{found.workers} workers"
    if found.workers_per_machine > 1:
        members = f"{found.workers} machines of {found.workers_per_machine} workers"
    yield f"{found.model}: {found.nbytes / 1e6:.1f} MB of gradients, {members}"
    forms = [PRECISIONS[found.encoding.precision]]
    if found.encoding.compression != "none":
        forms.append(f"compressed to {found.encoding.compression}")
    if not found.encoding.condense:
        forms.append("not condensed")
    yield f"gradients: {', '.join(forms)}"
    how = "assumed equal to plain communication, see --step-ms" if found.assumed else "given"
    yield f"computation: {found.compute * 1e3:.1f} ms per step ({how})"
    yield ""
    yield from _compare_systems(found)
    if found.site_gain is not None and found.site_gain >= _LEAST_GAIN:
        yield f"--site makes a step {found.site_gain:.2f} times as fast"
    elif found.site_gain is not None:
        yield f"--site gains nothing here: a step is {found.site_gain:.2f} times as fast with it"
    yield ""
    yield from _list_links(found.gradsum.links, bytes_per_gbit)
    yield ""
    trip = f"a round trip of {found.round_trip * 1e3:g} ms"
    yield f"assumed: DDP's buckets, a server on every machine, {trip} in each step"
    if found.workers_per_machine > 1:
        first = "its GPUs sum first" if found.without_site else "its GPUs or a relay sum first"
        yield f"assumed: one copy of the gradients leaves each machine, because {first}"
    yield "the estimates count only the links, without CPU time and packet loss"


def _compare_systems(found: NetworkReport) -> Iterator[str]:
    systems = {
        "perfect ring": found.ring,
        "with --site" if found.without_site else "gradsum": found.gradsum,
        "without --site": found.without_site,
        "without spares": found.without_spares,
    }
    return columns(
        ("system", "step ms", "vs ring", "transfer ms", "vs ring", "limited by the link of"),
        [
            (
                label,
                f"{each.seconds * 1e3:.1f}",
                f"{each.gain:.2f}x",
                f"{each.transfer_seconds * 1e3:.1f}",
                f"{each.transfer_gain:.2f}x",
                _name_limits(each.links),
            )
            for label, each in systems.items()
            if each is not None
        ],
    )


def _list_links(links: Sequence[LinkLoad], bytes_per_gbit: float) -> Iterator[str]:
    """Yield a table with a line for each run of equal links."""
    cost = max(link.cost for link in links)

    def format_cells(link: LinkLoad) -> tuple[str, ...]:
        rate = f"{link.rate / bytes_per_gbit:g}"
        return link.kind, rate, f"{link.share:.1%}", f"{link.copies:.2f}", f"{link.cost / cost:.0%}"

    rows = [(_name_links(list(run)), *cells[1:]) for cells, run in groupby(links, format_cells)]
    return columns(("link of", "Gbit/s", "share of each", "copies", "busy in a transfer"), rows)


def _find_busiest(links: Sequence[LinkLoad]) -> list[LinkLoad]:
    cost = max(link.cost for link in links)
    return [link for link in links if math.isclose(link.cost, cost, rel_tol=1e-6)]


def _name_limits(links: Sequence[LinkLoad]) -> str:
    """Return a short text that names the busiest links."""
    numbered = enumerate(_find_busiest(links))
    consecutive = groupby(numbered, lambda pair: (pair[1].kind, pair[1].number - pair[0]))
    runs = [[link for _, link in run] for _, run in consecutive]
    text = ", ".join(_name_links(run) for run in runs[:_NAMED_LINKS])
    others = sum(len(run) for run in runs[_NAMED_LINKS:])
    return f"{text} and {others} more" if others else text


def _name_links(run: Sequence[LinkLoad]) -> str:
    """Return the name of consecutive links of one kind, such as "machines 0-2"."""
    first, last = run[0], run[-1]
    if len(run) == 1:
        return f"{first.kind} {first.number}"
    return f"{first.kind}s {first.number}-{last.number}"
