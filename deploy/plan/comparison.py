"""Compares a step of gradsum with one of NCCL, and chooses the command to recommend."""

from __future__ import annotations

import argparse
from dataclasses import dataclass, replace
from typing import Final

from gradsum.deploy.plan.assumptions import list_assumptions
from gradsum.deploy.plan.doubts import list_missing_measurements, question_times
from gradsum.deploy.plan.estimator.collective_times import (
    SERVED,
    divide_gradients,
    find_cached_share,
)
from gradsum.deploy.plan.estimator.step_times import (
    Step,
    estimate_gradsum,
    estimate_nccl,
    list_zero2_steps,
)
from gradsum.deploy.plan.estimator.topology import LinkLoad
from gradsum.deploy.plan.inputs import (
    MAX_PCIE_RATE,
    Inputs,
    read_inputs,
)
from gradsum.deploy.plan.network import has_links, read_offer
from gradsum.deploy.plan.servers import MIN_GAIN, ServerAdvice, advise_servers
from gradsum.deploy.plan.wording import (
    format_exact_size,
)

MIN_SPEEDUP: Final = 1.1
"""The least speedup for which the plan recommends gradsum. A smaller one is within its error."""

_SUM_FLAGS: Final = {"nccl": ("--compare",), "group": ("--local", "group")}
_SITE_FLAGS: Final = ("--site", "$SITE")


@dataclass(frozen=True, slots=True)
class Estimate:
    """A step of one system.

    Attributes:
        limited_by: The busiest resource, or None for a measured step.
        busy: The seconds of each resource, or None for a measured step.
    """

    seconds: float
    limited_by: str | None
    busy: dict[str, float] | None


@dataclass(frozen=True, slots=True)
class Cache:
    """The gather cache of each machine, and the share of the gathered weights that it holds."""

    needed_bytes: int
    limit_bytes: int
    share: float
    fits: bool


@dataclass(frozen=True, slots=True)
class Variant:
    """A command whose sums take another path.

    Attributes:
        sums: For ZeRO-2, "nccl" if NCCL keeps them, or "group" if the GPUs of a machine sum first.
            For sites, "machines" if every machine pushes its own gradients.
        flags: All flags of ``gradsum run``, besides the keys and torchrun's.
    """

    sums: str
    seconds: float
    speedup: float
    advice: str
    flags: tuple[str, ...]
    encrypts_gradients: bool


@dataclass(frozen=True, slots=True)
class Links:
    """What each link carries in one of gradsum's all-reduces of all gradients.

    Attributes:
        without_site_seconds: The step without ``--site``, if there are sites.
        site_gain: That step divided by the one with ``--site``.
    """

    links: tuple[LinkLoad, ...]
    without_site_seconds: float | None = None
    site_gain: float | None = None


@dataclass(frozen=True, slots=True)
class Comparison:
    """The command's answer, with the fields of its JSON.

    Attributes:
        cache: None if no weights cross the link.
        advice: "gradsum" or "nccl".
        flags: Those of ``gradsum run`` that the estimate assumes, besides the keys and torchrun's.
        servers: None without ``--servers``. The JSON then omits the field.
        network: None if one rate describes all links, or if the servers sum nothing. The JSON then
            omits the field.
        better: The commands that are clearly faster than that of ``flags``, the fastest first.
        missing: The flags that must be measured before ``advice`` means anything.
        warnings: About given values that are probably wrong.
    """

    gradsum: Estimate
    nccl: Estimate
    speedup: float
    cache: Cache | None
    advice: str
    flags: tuple[str, ...]
    assumptions: tuple[str, ...]
    inputs: Inputs
    servers: ServerAdvice | None = None
    network: Links | None = None
    better: tuple[Variant, ...] = ()
    missing: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def compare_steps(args: argparse.Namespace) -> Comparison:
    """Estimate both steps of the job that the options describe."""
    inputs = read_inputs(args)
    machines = inputs.machines
    training = inputs.training
    nccl = _summarize(estimate_nccl(machines, training))
    if inputs.nccl_seconds is not None:
        nccl = Estimate(inputs.nccl_seconds, None, None)
    servers = None
    if offer := read_offer(args):
        machines, servers = advise_servers(inputs, offer, nccl.seconds, MIN_SPEEDUP)
    ours = _summarize(estimate_gradsum(machines, training))
    links = None
    if has_links(args) and training.strategy in SERVED and machines.count > 1:
        links = _load_links(replace(inputs, machines=machines), ours.seconds)
    cache = None
    if training.gathered_bytes and machines.count > 1:
        share = find_cached_share(machines, training)
        limit = int(machines.cache_bytes) if training.encoding.condense else 0
        cache = Cache(training.gathered_bytes, limit, share, share == 1)
    speedup = nccl.seconds / ours.seconds
    return Comparison(
        gradsum=ours,
        nccl=nccl,
        speedup=speedup,
        cache=cache,
        advice=_choose_system(speedup),
        flags=_list_flags(inputs),
        assumptions=tuple(list_assumptions(inputs, args)),
        inputs=inputs,
        servers=servers,
        network=links,
        better=_list_better_variants(inputs, links, ours.seconds, nccl.seconds),
        missing=list_missing_measurements(inputs, args, MIN_SPEEDUP),
        warnings=tuple(question_times(inputs, args)),
    )


def _choose_system(speedup: float) -> str:
    return "gradsum" if speedup >= MIN_SPEEDUP else "nccl"


def _load_links(inputs: Inputs, seconds: float) -> Links:
    links = divide_gradients(inputs.machines, inputs.training).links
    if not inputs.machines.network.sites:
        return Links(links)
    without_site = estimate_gradsum(_omit_site(inputs).machines, inputs.training).seconds
    return Links(links, without_site, without_site / seconds)


def _omit_site(inputs: Inputs) -> Inputs:
    network = replace(inputs.machines.network, names_sites=False)
    return replace(inputs, machines=replace(inputs.machines, network=network))


def _list_better_variants(
    inputs: Inputs, links: Links | None, ours: float, nccl: float
) -> tuple[Variant, ...]:
    def create(sums: str, seconds: float, flags: tuple[str, ...]) -> Variant:
        speedup = nccl / seconds
        return Variant(sums, seconds, speedup, _choose_system(speedup), flags, sums != "nccl")

    variants = []
    steps = list_zero2_steps(inputs.machines, inputs.training, inputs.nccl_seconds)
    for sums, seconds in steps.items():
        # On PCIe, the formula's gain for "group" is within its error, and the scale model loses.
        if sums != "group" or inputs.machines.local > MAX_PCIE_RATE:
            variants.append(create(sums, seconds, (*_list_flags(inputs), *_SUM_FLAGS[sums])))
    if links is not None and links.without_site_seconds is not None:
        flags = _list_flags(_omit_site(inputs))
        variants.append(create("machines", links.without_site_seconds, flags))
    better = [variant for variant in variants if MIN_GAIN * variant.seconds <= ours]
    return tuple(sorted(better, key=lambda variant: variant.seconds))


def _summarize(step: Step) -> Estimate:
    return Estimate(step.seconds, step.busy.busiest, step.busy._asdict())


def _list_flags(inputs: Inputs) -> tuple[str, ...]:
    training = inputs.training
    flags = []
    if inputs.sets_cache:
        flags += ["--gather-cache-bytes", format_exact_size(int(inputs.machines.cache_bytes))]
    if not training.encoding.condense:
        flags.append("--no-condense")
    if training.encoding.compression != "none" and inputs.machines.gpus > 1:
        flags += _SUM_FLAGS["group"]  # otherwise the relay would sum, and not the GPUs
    if inputs.machines.network.names_sites:
        flags += _SITE_FLAGS
    return tuple(flags)
