"""``gradsum plan --strategy``: compares a step of gradsum with one of NCCL, and gives advice."""

from __future__ import annotations

import argparse
import json
import math
import textwrap
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import Final

from gradsum.deploy.plan.strategy_inputs import (
    CACHE_FRACTION,
    GIB,
    MAX_CACHE_FRACTION,
    Inputs,
    read_inputs,
)
from gradsum.scheduler.estimator.collective_times import (
    REPLICATED,
    STRATEGIES,
    find_cached_share,
)
from gradsum.scheduler.estimator.link_bytes import PRECISIONS
from gradsum.scheduler.estimator.step_times import Step, estimate_gradsum, estimate_nccl

MIN_SPEEDUP: Final = 1.1
"""The least speedup for which the plan recommends gradsum. A smaller one is within its error."""

_RESOURCES: Final = {
    "gpu": "the GPU's computation",
    "down": "the bus to the host",
    "host": "the host's cores",
    "link": "the link",
    "up": "the bus to the GPU",
    "local": "NCCL within the machine",
    "servers": "the servers' cores",
    "relay": "the relay's cores",
}
_INTERCONNECTS: Final = {"pcie": "PCIe", "nvlink": "NVLink", "measured": "as given"}
_FAST_GBPS: Final = 25.0  # above which NCCL is reported not to fill a link
_WIDTH: Final = 100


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
class Comparison:
    """The command's answer, with the fields of its JSON.

    Attributes:
        cache: None if no weights cross the link.
        advice: "gradsum" or "nccl".
        flags: Those of ``gradsum run`` that the estimate assumes, besides the keys and torchrun's.
    """

    gradsum: Estimate
    nccl: Estimate
    speedup: float
    cache: Cache | None
    advice: str
    flags: tuple[str, ...]
    assumptions: tuple[str, ...]
    inputs: Inputs


def print_comparison(args: argparse.Namespace) -> None:
    """Print the answer. Raise ConfigError if the options contradict each other."""
    found = compare_steps(args)
    if args.json:
        print(json.dumps(asdict(found), indent=2))
    else:
        print("\n".join(_describe(found)))


def compare_steps(args: argparse.Namespace) -> Comparison:
    """Estimate both steps of the job that the options describe."""
    inputs = read_inputs(args)
    machines = inputs.machines
    training = inputs.training
    ours = _summarize(estimate_gradsum(machines, training))
    nccl = _summarize(estimate_nccl(machines, training))
    if inputs.nccl_seconds is not None:
        nccl = Estimate(inputs.nccl_seconds, None, None)
    cache = None
    if training.gathered_bytes and machines.count > 1:
        share = find_cached_share(machines, training)
        limit = int(machines.cache_bytes) if training.encoding.condense else 0
        cache = Cache(training.gathered_bytes, limit, share, share == 1)
    speedup = nccl.seconds / ours.seconds
    advice = "gradsum" if speedup >= MIN_SPEEDUP else "nccl"
    assumptions = (*_list_given_values(inputs, args), *_list_assumptions(inputs))
    return Comparison(ours, nccl, speedup, cache, advice, _list_flags(inputs), assumptions, inputs)


def _summarize(step: Step) -> Estimate:
    busy = step.busy._asdict()
    return Estimate(step.seconds, max(busy, key=busy.__getitem__), busy)


def _list_flags(inputs: Inputs) -> tuple[str, ...]:
    training = inputs.training
    flags = []
    if training.strategy not in REPLICATED:
        flags += ["--collectives", "all"]
    if inputs.sets_cache:
        flags += ["--gather-cache-bytes", _format_exact_size(int(inputs.machines.cache_bytes))]
    if training.encoding.divide_last:
        flags.append("--divide-last")
    if not training.encoding.condense:
        flags.append("--no-condense")
    return tuple(flags)


def _list_given_values(inputs: Inputs, args: argparse.Namespace) -> Iterator[str]:
    """Yield what the user can correct, with the flag that does so."""
    machines = inputs.machines
    training = inputs.training
    values = {
        "--workers": machines.count,
        "--workers-per-machine": machines.gpus,
        "--vcpus": inputs.vcpus,
        "--memory": _format_exact_size(inputs.memory),
        "--gbps": f"{machines.link:g}",
        "--interconnect": inputs.interconnect,
        "--bus": f"{machines.bus:g}",
        "--precision": training.encoding.precision,
        "--micro-batches": training.micro_batches,
    }
    omitted = [f"{flag} {value}" for flag, value in values.items() if flag not in args.given]
    if omitted:
        yield f"You did not give these values: {', '.join(omitted)}."
    compute = f"A step computes for {_format_seconds(training.compute)}"
    if args.step_ms is not None and machines.gpus > 1:
        yield f"{compute}. The rest of --step-ms is spent waiting for NCCL within the machine."
    elif args.step_ms is not None or args.compute_ms is not None:
        yield f"{compute}."
    else:
        yield f"{compute}, which is only a guess. Time a step on one machine, and pass --step-ms."


def _list_assumptions(inputs: Inputs) -> Iterator[str]:
    machines = inputs.machines
    training = inputs.training
    encoding = training.encoding
    if machines.gpus > 1:
        source = _INTERCONNECTS[inputs.interconnect]
        yield f"NCCL reaches {machines.local:.1f} GB/s within a machine ({source})."
    else:
        yield "With one GPU on a machine, --interconnect has no effect."
    if machines.count == 1:
        yield "With one machine, the link and the host's cores and memory have no effect."
        return
    yield _describe_nccl(inputs)
    sizes = f"The gradients are {_format_gb(training.gradient_gb)} of "
    sizes += PRECISIONS[encoding.precision]
    if training.gathered_bytes:
        sizes += f", and weights are gathered in {8 * training.weight_bytes} bits"
    yield f"{sizes}."
    if training.adapters and training.strategy == "fsdp1":
        yield "The adapters are wrapped separately, as by PEFT, so only they are reduce-scattered."
    if training.micro_batches > 1 and training.strategy == "ddp":
        yield "Only the last micro-batch is summed, as with no_sync()."
    elif training.micro_batches > 1:
        yield "The gradients of every micro-batch are summed between the machines."
    if training.gathered_bytes and encoding.condense:
        yield "Weights change as in fine-tuning. A higher learning rate sends more bytes."
    if encoding.divide_last:
        yield "The job has --divide-last, which changes the last bits of the gradients."
    threads = machines.threads.for_shards
    if training.strategy in REPLICATED:
        threads = machines.threads.for_sums
    yield (
        f"gradsum encrypts, and has {threads} payload threads for each GPU. A vCPU is as fast as a "
        "core of a 2 GHz Xeon. Links have no latency, and no limit for one flow."
    )
    yield "The formulas were checked against a scale model. gradsum has not run on a real GPU."


def _describe_nccl(inputs: Inputs) -> str:
    machines = inputs.machines
    if inputs.nccl_seconds is not None:
        return "NCCL's step is the one that you measured."
    if machines.nccl is not None:
        return (
            f"NCCL reaches {machines.nccl:g} Gbit/s between the machines. gradsum fills the link."
        )
    text = "NCCL fills the link."
    if machines.link > _FAST_GBPS:
        text += " On so fast a link it often reaches only about half, and gradsum then gains more."
    return f"{text} If you have measured it, pass --nccl-step-ms or --nccl-gbps."


def _describe(found: Comparison) -> Iterator[str]:
    yield _describe_job(found.inputs)
    yield ""
    for name, estimate in (("gradsum", found.gradsum), ("NCCL", found.nccl)):
        limit = "as measured"
        if estimate.limited_by is not None:
            limit = f"limited by {_RESOURCES[estimate.limited_by]}"
        yield f"{name:9}{_format_seconds(estimate.seconds)} for a step, {limit}"
    yield f"speedup  {found.speedup:.2f}"
    yield from _wrap(_describe_cache(found), "cache    ")
    yield ""
    yield from _tabulate_resources(found)
    yield ""
    yield from _advise(found)
    yield ""
    yield "Assumptions:"
    for assumption in found.assumptions:
        yield from _wrap(assumption, "- ")


def _describe_job(inputs: Inputs) -> str:
    machines = inputs.machines
    training = inputs.training
    job = f"{STRATEGIES[training.strategy]}, {_format_count(training.parameters)} parameters"
    if training.adapters:
        job += f", LoRA of {_format_count(training.adapters)}"
    where = f"{_count(machines.count, 'machine')} of {_count(machines.gpus, 'GPU')}"
    host = f"{_count(inputs.vcpus, 'vCPU')}, {inputs.memory / GIB:g} GiB"
    return f"{job}, on {where}, {host} and {machines.link:g} Gbit/s"


def _describe_cache(found: Comparison) -> str:
    cache = found.cache
    if cache is None:
        return "not needed, since no weights cross the link"
    if not found.inputs.training.encoding.condense:
        return "off, because of --no-condense"
    needed = _format_gib(cache.needed_bytes)
    limit = _format_gib(cache.limit_bytes)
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
        default_limit = _format_gib(CACHE_FRACTION * found.inputs.memory)
        text += f" that needs --gather-cache-bytes (the default is {default_limit})"
    if found.inputs.training.strategy == "zero3":
        text += "; ZeRO-3 may need twice its weights"
    return text


def _tabulate_resources(found: Comparison) -> Iterator[str]:
    systems = {"gradsum": found.gradsum.busy, "NCCL": found.nccl.busy}
    columns = {name: busy for name, busy in systems.items() if busy is not None}
    yield f"{'busy in a step':25}" + "".join(f"{name:>10}" for name in columns)
    for resource, label in _RESOURCES.items():
        times = [busy[resource] for busy in columns.values()]
        if any(times):
            cells = [_format_seconds(seconds) if seconds else "-" for seconds in times]
            yield f"{label:25}" + "".join(f"{cell:>10}" for cell in cells)
    yield "A step is longer than its busiest resource, since some work must wait for other work."


def _advise(found: Comparison) -> Iterator[str]:
    machines = found.inputs.machines
    if machines.count == 1:
        yield "Stay with NCCL. On one machine, no bytes cross a link."
        return
    if found.advice == "gradsum":
        yield "Use gradsum. Create keys with gradsum keygen keys, and run this on each machine:"
    elif found.speedup >= 1 / MIN_SPEEDUP:
        yield "Stay with NCCL, since gradsum would be about as fast. To try it anyway:"
    else:
        yield "Stay with NCCL, since gradsum would be slower."
        if found.inputs.nccl_seconds is None:
            enough = _format_seconds(MIN_SPEEDUP * found.gradsum.seconds)
            yield f"If a step under torchrun takes over {enough}, plan again with --nccl-step-ms."
        return
    words = ["gradsum run", *found.flags, "--keys keys", f"--nnodes {machines.count}"]
    words += [f"--nproc-per-node {machines.gpus}", "--node-rank $NODE --master-addr $MASTER"]
    yield f"  {' '.join(words)} train.py"
    yield "In a first run, add --compare-all to time both systems, and --verify to check values."


def _wrap(text: str, prefix: str) -> list[str]:
    indent = " " * len(prefix)
    return textwrap.wrap(
        text, _WIDTH, initial_indent=prefix, subsequent_indent=indent, break_on_hyphens=False
    )


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def _format_seconds(seconds: float) -> str:
    if seconds < 0.1:
        return f"{seconds * 1e3:.3g} ms"
    if seconds < 10:
        return f"{seconds:.2f} s"
    return f"{seconds:.1f} s"


def _format_count(count: int) -> str:
    for suffix, unit in (("T", 1e12), ("B", 1e9), ("M", 1e6), ("K", 1e3)):
        if count >= unit:
            return f"{count / unit:.4g}{suffix}"
    return str(count)


def _format_gb(gb: float) -> str:
    return f"{gb * 1e3:.3g} MB" if gb < 1 else f"{gb:.1f} GB"


def _format_gib(nbytes: float) -> str:
    return f"{nbytes / (1 << 20):.1f} MiB" if nbytes < GIB else f"{nbytes / GIB:.1f} GiB"


def _format_exact_size(nbytes: int) -> str:
    """Return a size that a flag reads as the same number of bytes."""
    for suffix, unit in (("GiB", GIB), ("MiB", 1 << 20)):
        if nbytes % unit == 0:
            return f"{nbytes // unit}{suffix}"
    return str(nbytes)
