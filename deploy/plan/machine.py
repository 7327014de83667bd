"""The part of ``gradsum plan`` that says what one machine of several GPUs can sustain."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from gradsum.deploy.commands.status import columns
from gradsum.deploy.launch.service import count_servers
from gradsum.scheduler.estimator.cluster import Cluster
from gradsum.scheduler.estimator.costs import Processors
from gradsum.scheduler.estimator.machine import RESOURCES, MachineModel, Sustained
from gradsum.system.payload_threads import share_cores


def estimate_machine(
    cluster: Cluster, nbytes: int, network: Processors, local: Processors
) -> tuple[Sustained, ...]:
    """Return what a machine sustains if its GPUs sum first, and with a relay.

    The result is empty without several machines of several workers, and with compression, whose CPU
    time is unknown. ``network`` and ``local`` are the costs between machines and within one.
    """
    machines, workers = len(cluster.workers), cluster.per_machine
    if min(machines, workers) == 1 or cluster.encoding.compression != "none":
        return ()
    rate, cores = min(cluster.workers), network.cores
    ratios = cluster.encoding.compute_ratios(machines * workers, workers)

    def estimate_path(*, relayed: bool) -> Sustained:
        servers = count_servers(cores or math.inf, has_busy_relay=relayed)
        daemons = 2 * servers if relayed else servers
        threads = share_cores(cores + workers, workers, daemons) if cores else 0
        sizes = machines, workers, servers, rate, nbytes
        return MachineModel(*sizes, network, local, ratios, relayed, threads).sustain()

    return estimate_path(relayed=False), estimate_path(relayed=True)


def describe_machine(found: Sequence[Sustained]) -> Iterator[str]:
    """Yield a table with a column for each way to sum within a machine."""
    servers = found[0].servers
    yield (
        f"one machine of gradsum run, with {servers} server{'s' * (servers > 1)} of its own and no "
        "CPU servers (modeled):"
    )
    rows = [
        ("sustains, Gbit/s each way", *(_show_rate(it.rate) for it in found)),
        ("limited by", *(it.limit for it in found)),
        ("gradients, GB/s", *(f"{it.gradient_rate / 1e9:.2f}" for it in found)),
        ("servers", *(str(it.servers) for it in found)),
        ("slices, KiB", *(str(it.slice_bytes >> 10) for it in found)),
        ("condenses", *map(_name_condensed, found)),
        ("cores in use", *(f"{it.cores:.1f}" for it in found)),
    ]
    for name in RESOURCES:
        ceilings = [it.ceilings.get(name) for it in found]
        if any(ceilings):
            rows.append((f"Gbit/s of the {name}", *map(_show_rate, ceilings)))
    paths = ("relay" if it.relayed else "GPUs sum first" for it in found)
    yield from columns(("within the machine", *paths), rows)


def _show_rate(rate: float | None) -> str:
    return "-" if rate is None else f"{rate * 8 / 1e9:.1f}"


def _name_condensed(found: Sustained) -> str:
    kinds = zip(("pushes", "sums"), found.ratios, strict=True)
    return ", ".join(name for name, ratio in kinds if ratio < 1) or "nothing"
