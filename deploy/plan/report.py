"""The text of ``gradsum plan``."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import groupby

from gradsum.deploy.plan.advice import advise
from gradsum.deploy.plan.comparison import Comparison, Links, Variant
from gradsum.deploy.plan.estimator.collective_times import (
    STRATEGIES,
)
from gradsum.deploy.plan.estimator.topology import LinkLoad
from gradsum.deploy.plan.inputs import (
    CACHE_FRACTION,
    GIB,
    MAX_CACHE_FRACTION,
    Inputs,
)
from gradsum.deploy.plan.server_report import describe_servers
from gradsum.deploy.plan.servers import TOLERANCE
from gradsum.deploy.plan.wording import (
    RESOURCES,
    format_count,
    format_gib,
    format_rates,
    format_seconds,
    name_servers,
    pluralize,
    wrap,
)


def describe(found: Comparison) -> Iterator[str]:
    """Yield the lines of the answer."""
    yield describe_job(found.inputs)
    if sites := found.inputs.machines.network.sites:
        yield f"in {len(sites)} sites, with links of {format_rates([site.gbps for site in sites])}"
    if found.servers is not None:
        yield f"with {name_servers(found.servers.count, found.servers.vcpus)}"
    yield ""
    for name, estimate in (("gradsum", found.gradsum), ("NCCL", found.nccl)):
        limit = "as measured"
        if estimate.limited_by is not None:
            limit = f"limited by {RESOURCES[estimate.limited_by]}"
        yield f"{name:9}{format_seconds(estimate.seconds)} for a step, {limit}"
    yield f"speedup  {found.speedup:.2f}{', which rests on a guess' if found.missing else ''}"
    yield from wrap(_describe_cache(found), "cache    ")
    yield ""
    yield from _tabulate_resources(found)
    yield ""
    if found.network is not None:
        yield from _tabulate_links(found.network)
        yield ""
    if found.servers is not None:
        yield from describe_servers(found, found.servers)
    for text in (*map(_describe_variant, found.better), *found.warnings):
        yield from wrap(text)
        yield ""
    yield from advise(found)
    yield ""
    yield "Assumptions:"
    for assumption in found.assumptions:
        yield from wrap(assumption, "- ")


def describe_job(inputs: Inputs) -> str:
    """Return one line that names the job and its training machines."""
    machines = inputs.machines
    training = inputs.training
    job = f"{STRATEGIES[training.strategy]}, {format_count(training.parameters)} parameters"
    if training.adapters:
        job += f", LoRA of {format_count(training.adapters)}"
    where = f"{pluralize(machines.count, 'machine')} of {pluralize(machines.gpus, 'GPU')}"
    host = f"{pluralize(inputs.vcpus, 'vCPU')}, {inputs.memory / GIB:g} GiB"
    return f"{job}, on {where}, {host} and {format_rates(machines.network.machines)}"


def _describe_cache(found: Comparison) -> str:
    cache = found.cache
    if cache is None:
        return "not needed, since no weights cross the link"
    if not found.inputs.training.encoding.condense:
        return "off, because of --no-condense"
    needed = format_gib(cache.needed_bytes)
    limit = format_gib(cache.limit_bytes)
    if not cache.fits:
        most = math.ceil(cache.needed_bytes / MAX_CACHE_FRACTION / GIB)
        default = math.ceil(cache.needed_bytes / CACHE_FRACTION / GIB)
        return (
            f"does not fit: its limit of {limit} holds {math.floor(100 * cache.share)}% of "
            f"{needed}, and the rest is sent whole. It fits by default in {default} GiB of memory, "
            f"or with a higher --gather-cache-bytes in about {most} GiB"
        )
    text = f"fits: {needed} of weights, in a limit of {limit}"
    if found.inputs.sets_cache:
        default_limit = format_gib(CACHE_FRACTION * found.inputs.memory)
        text += f" that needs --gather-cache-bytes (the default is {default_limit})"
    if found.inputs.training.strategy == "zero3":
        text += "; ZeRO-3 may need twice its weights"
    return text


def _tabulate_resources(found: Comparison) -> Iterator[str]:
    systems = {"gradsum": found.gradsum.busy, "NCCL": found.nccl.busy}
    columns = {name: busy for name, busy in systems.items() if busy is not None}
    yield f"{'busy in a step':25}" + "".join(f"{name:>10}" for name in columns)
    for resource, label in RESOURCES.items():
        times = [busy[resource] for busy in columns.values()]
        if any(times):
            cells = [format_seconds(seconds) if seconds else "-" for seconds in times]
            yield f"{label:25}" + "".join(f"{cell:>10}" for cell in cells)
    yield "A step is longer than its busiest resource, since some work must wait for other work."


def _describe_variant(variant: Variant) -> str:
    step = f"A step takes {format_seconds(variant.seconds)}, which is a speedup of "
    step += f"{variant.speedup:.2f}."
    if variant.sums == "machines":
        return f"Without --site, every machine pushes its own gradients. {step}"
    if variant.encrypts_gradients:
        return (
            f"With --local group, the GPUs of a machine sum first. {step} The gradients stay "
            "encrypted between the machines."
        )
    return (
        f"With --compare, NCCL takes over the all-reduces, and gradsum keeps the gathers. {step} "
        "The gradients are then not encrypted."
    )


def _tabulate_links(network: Links) -> Iterator[str]:
    """Yield a table with a line for each run of equal links."""
    longest = max(link.seconds for link in network.links)

    def format_line(link: LinkLoad) -> tuple[str, str]:
        cells = f"{link.gbps:>8g}{link.share:>15.1%}{link.copies:>8.2f}"
        return link.kind, f"{cells}{link.seconds / longest:>20.0%}"

    yield f"{'link of':23}{'Gbit/s':>8}{'share of each':>15}{'copies':>8}{'busy in a transfer':>20}"
    for (_, cells), run in groupby(network.links, format_line):
        yield f"{_name_links(list(run)):23}{cells}"
    if network.without_site_seconds is None or network.site_gain is None:
        return
    step = f"Without --site, a step takes {format_seconds(network.without_site_seconds)}"
    if network.site_gain > TOLERANCE:
        yield f"{step}, so --site makes it {network.site_gain:.2f} times as fast."
    else:
        yield f"{step}, so --site gains nothing here."


def _name_links(run: Sequence[LinkLoad]) -> str:
    """Return the name of consecutive links of one kind, such as "machines 0-2"."""
    noun = "CPU machine" if run[0].kind == "spare" else run[0].kind
    if len(run) == 1:
        return f"{noun} {run[0].number}"
    return f"{noun}s {run[0].number}-{run[-1].number}"
