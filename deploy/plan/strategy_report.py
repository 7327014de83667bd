"""``gradsum plan --strategy``: compares a step of gradsum with one of NCCL, and gives advice."""

from __future__ import annotations

import argparse
import json
import math
import textwrap
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import Final

from gradsum.deploy.plan.strategy_doubts import (
    MEASUREMENTS,
    list_missing_measurements,
    question_times,
)
from gradsum.deploy.plan.strategy_inputs import (
    CACHE_FRACTION,
    GIB,
    MAX_CACHE_FRACTION,
    MAX_PCIE_RATE,
    Inputs,
    read_inputs,
)
from gradsum.deploy.plan.strategy_servers import (
    MIN_GAIN,
    TOLERANCE,
    ServerAdvice,
    ServerRow,
    advise_servers,
)
from gradsum.proto.address import DEFAULT_PORT
from gradsum.scheduler.estimator.collective_times import (
    REPLICATED,
    STRATEGIES,
    find_cached_share,
)
from gradsum.scheduler.estimator.link_bytes import PRECISIONS
from gradsum.scheduler.estimator.step_times import (
    Step,
    estimate_gradsum,
    estimate_nccl,
    list_zero2_steps,
)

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
_SERVER_ASSUMPTIONS: Final = (
    "A CPU machine has the link of a training machine. The training machines' own servers sum the "
    "bytes that the CPU machines do not.",
    "With CPU machines, the formulas were checked only for VGG-16 in float32, on four training "
    "machines and four CPU machines.",
)
_SUM_FLAGS: Final = {"nccl": ("--compare",), "group": ("--local", "group")}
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
class Variant:
    """A command for ZeRO-2 whose sums do not take the relay.

    Attributes:
        sums: "nccl" if NCCL keeps them, or "group" if the GPUs of a machine sum first.
        flags: All flags of ``gradsum run``, besides the keys and torchrun's.
    """

    sums: str
    seconds: float
    speedup: float
    advice: str
    flags: tuple[str, ...]
    encrypts_gradients: bool


@dataclass(frozen=True, slots=True)
class Comparison:
    """The command's answer, with the fields of its JSON.

    Attributes:
        cache: None if no weights cross the link.
        advice: "gradsum" or "nccl".
        flags: Those of ``gradsum run`` that the estimate assumes, besides the keys and torchrun's.
        servers: None without ``--servers``. The JSON then omits the field.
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
    better: tuple[Variant, ...] = ()
    missing: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def print_comparison(args: argparse.Namespace) -> None:
    """Print the answer. Raise ConfigError if the options contradict each other."""
    found = compare_steps(args)
    if args.json:
        fields = asdict(found)
        if found.servers is None:
            del fields["servers"]
        print(json.dumps(fields, indent=2))
    else:
        print("\n".join(_describe(found)))


def compare_steps(args: argparse.Namespace) -> Comparison:
    """Estimate both steps of the job that the options describe."""
    inputs = read_inputs(args)
    machines = inputs.machines
    training = inputs.training
    nccl = _summarize(estimate_nccl(machines, training))
    if inputs.nccl_seconds is not None:
        nccl = Estimate(inputs.nccl_seconds, None, None)
    servers = None
    if args.servers is None:
        step = estimate_gradsum(machines, training)
    else:
        step, servers = advise_servers(
            inputs, args.servers, args.server_vcpus, nccl.seconds, MIN_SPEEDUP
        )
    ours = _summarize(step)
    cache = None
    if training.gathered_bytes and machines.count > 1:
        share = find_cached_share(machines, training)
        limit = int(machines.cache_bytes) if training.encoding.condense else 0
        cache = Cache(training.gathered_bytes, limit, share, share == 1)
    speedup = nccl.seconds / ours.seconds
    assumptions = (*_list_given_values(inputs, args), *_list_assumptions(inputs))
    if servers is not None:
        assumptions += _SERVER_ASSUMPTIONS
    flags = _list_flags(inputs)
    return Comparison(
        gradsum=ours,
        nccl=nccl,
        speedup=speedup,
        cache=cache,
        advice=_choose_system(speedup),
        flags=flags,
        assumptions=assumptions,
        inputs=inputs,
        servers=servers,
        better=_list_better_variants(inputs, flags, ours.seconds, nccl.seconds),
        missing=list_missing_measurements(inputs, args, MIN_SPEEDUP),
        warnings=tuple(question_times(inputs, args)),
    )


def _choose_system(speedup: float) -> str:
    return "gradsum" if speedup >= MIN_SPEEDUP else "nccl"


def _list_better_variants(
    inputs: Inputs, flags: tuple[str, ...], ours: float, nccl: float
) -> tuple[Variant, ...]:
    variants = []
    steps = list_zero2_steps(inputs.machines, inputs.training, inputs.nccl_seconds)
    for sums, seconds in steps.items():
        # On PCIe, the formula's gain for "group" is within its error, and the scale model loses.
        if sums == "group" and inputs.machines.local <= MAX_PCIE_RATE:
            continue
        if MIN_GAIN * seconds <= ours:
            speedup = nccl / seconds
            advice = _choose_system(speedup)
            own_flags = (*flags, *_SUM_FLAGS[sums])
            variants.append(Variant(sums, seconds, speedup, advice, own_flags, sums != "nccl"))
    return tuple(sorted(variants, key=lambda variant: variant.seconds))


def _summarize(step: Step) -> Estimate:
    return Estimate(step.seconds, step.busy.busiest, step.busy._asdict())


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
        text = f"NCCL reaches {machines.nccl:g} Gbit/s between the machines"
        if machines.nccl > machines.link:
            text += " in all-reduces of all GPUs, and fills the link in other calls"
        return f"{text}. gradsum fills the link."
    text = "NCCL fills the link."
    if machines.link > _FAST_GBPS:
        text += " On so fast a link it often reaches only about half, and gradsum then gains more."
    return f"{text} If you have measured it, pass --nccl-step-ms or --nccl-gbps."


def _describe(found: Comparison) -> Iterator[str]:
    yield _describe_job(found.inputs)
    if found.servers is not None:
        yield f"with {_name_servers(found.servers.count, found.servers.vcpus)}"
    yield ""
    for name, estimate in (("gradsum", found.gradsum), ("NCCL", found.nccl)):
        limit = "as measured"
        if estimate.limited_by is not None:
            limit = f"limited by {_RESOURCES[estimate.limited_by]}"
        yield f"{name:9}{_format_seconds(estimate.seconds)} for a step, {limit}"
    yield f"speedup  {found.speedup:.2f}{', which rests on a guess' if found.missing else ''}"
    yield from _wrap(_describe_cache(found), "cache    ")
    yield ""
    yield from _tabulate_resources(found)
    yield ""
    if found.servers is not None:
        yield from _describe_servers(found, found.servers)
    for text in (*map(_describe_variant, found.better), *found.warnings):
        yield from _wrap(text, "")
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


def _describe_variant(variant: Variant) -> str:
    step = f"A step takes {_format_seconds(variant.seconds)}, which is a speedup of "
    step += f"{variant.speedup:.2f}."
    if variant.encrypts_gradients:
        return (
            f"With --local group, the GPUs of a machine sum first. {step} The gradients stay "
            "encrypted between the machines."
        )
    return (
        f"With --compare, NCCL takes over the all-reduces, and gradsum keeps the gathers. {step} "
        "The gradients are then not encrypted."
    )


def _describe_servers(found: Comparison, servers: ServerAdvice) -> Iterator[str]:
    yield f"{'CPU machines':12}{'their share':>13}{'step':>10}{'speedup':>9}  transfer limited by"
    for row in servers.rows:
        cells = f"{row.servers:<12}{row.share:>13.0%} {_format_step(row.seconds):>9}"
        yield f"{cells}{row.speedup:>9.2f}  {_RESOURCES[row.transfer_limited_by]}"
    yield ""
    if servers.recommended:
        yield from _wrap(_describe_rental(found.inputs, servers), "")
    else:
        yield from _wrap(f"No CPU machine is worth renting. {_explain_none(found, servers)}", "")
    yield ""
    row = servers.get_row(servers.count)
    if row.crossing_seconds is not None:
        yield from _describe_crossing(found, row, row.crossing_seconds)
        yield ""


def _describe_rental(inputs: Inputs, servers: ServerAdvice) -> str:
    row = servers.get_row(servers.recommended)
    gain = servers.get_row(0).seconds / row.seconds
    # A server keeps two copies of its share in float32.
    memory = _format_gib(2 * 4 * inputs.training.trained * row.share / row.servers)
    text = (
        f"Rent {_name_servers(row.servers, servers.vcpus)} and {inputs.machines.link:g} Gbit/s. "
        f"A step is then {gain:.2f} times as fast as with none, and "
    )
    further = row.seconds / servers.best_seconds - 1
    if further < 0.001:
        text += "further machines gain nothing."
    else:
        text += f"further machines gain at most {further:.1%}."
    text += f" Each needs {memory} of memory for its sums, besides its buffers."
    enough = _count(servers.recommended_vcpus, "vCPU")
    if servers.vcpus > servers.recommended_vcpus:
        text += f" A machine of {enough} would be enough."
    elif servers.vcpus < servers.recommended_vcpus:
        text += f" To keep up with a training machine, each would need {enough}."
    return text


def _explain_none(found: Comparison, servers: ServerAdvice) -> str:
    alone = servers.get_row(0)
    gain = alone.seconds / servers.best_seconds
    if gain >= MIN_GAIN:
        speedup = found.nccl.seconds / servers.best_seconds
        return f"With any number of them, the speedup over NCCL is at most {speedup:.2f}."
    text = f"They make a step at most {gain - 1:.1%} faster"
    if gain < 1.001:
        text = "They do not shorten the step"
    if found.inputs.machines.count == 2 and alone.limited_by == "link":
        return f"{text}, since they cannot relieve the links of only two training machines."
    return f"{text}. Without them, it is limited by {_RESOURCES[alone.limited_by]}."


def _describe_crossing(found: Comparison, row: ServerRow, seconds: float) -> Iterator[str]:
    text = f"With {_name_servers(row.servers)}, cross_barrier "
    gain = row.seconds / seconds
    if gain < MIN_GAIN:
        yield f"{text}would gain at most {max(gain - 1, 0.001):.1%}."
        return
    text += (
        f"could shorten a step from {_format_step(row.seconds)} to {_format_step(seconds)} at "
        f"best, which is a speedup of {found.nccl.seconds / seconds:.2f} over NCCL. It hides at "
        "most one forward pass, and clipping or GradScaler removes that gain."
    )
    yield from _wrap(text, "")
    yield "The script needs gradsum.DistributedOptimizer(..., cross_barrier=True) in place of DDP."
    if found.inputs.machines.gpus > 1:
        yield "It must have no process group, and the launcher needs --local group --nonblocking."


def _needs_server_command(servers: ServerAdvice) -> bool:
    """Return whether the recommended or the estimated job gains from CPU machines."""
    gain = servers.get_row(0).seconds / servers.get_row(servers.count).seconds
    return servers.recommended > 0 or gain > TOLERANCE


def _name_servers(count: int, vcpus: int | None = None) -> str:
    if count == 0:
        return "no CPU machines"
    if vcpus is None:
        return _count(count, "CPU machine")
    return f"{_count(count, 'CPU machine')} of {_count(vcpus, 'vCPU')}"


def _advise(found: Comparison) -> Iterator[str]:
    machines = found.inputs.machines
    if machines.count == 1:
        yield "Stay with NCCL. On one machine, no bytes cross a link."
        return
    servers = found.servers
    adds_servers = servers is not None and _needs_server_command(servers)
    best: Comparison | Variant = found
    seconds = found.gradsum.seconds
    if found.better and not adds_servers:
        best = found.better[0]
        seconds = best.seconds
    start = "Create keys with gradsum keygen keys, and run this on each training machine:"
    if found.missing:
        remedies = "; and ".join(MEASUREMENTS[flag] for flag in found.missing)
        text = f"No advice yet, since a guess decides the answer. To get one, {remedies}."
        yield from _wrap(text, "")
        yield "Or try gradsum. Create keys with gradsum keygen keys, and run this on each machine:"
    elif servers is not None and servers.recommended and best.advice == "nccl":
        yield (
            f"With {_name_servers(servers.count)}, stay with NCCL. With {servers.recommended}, "
            "use gradsum."
        )
        yield start
    elif adds_servers and best.advice == "gradsum":
        yield f"Use gradsum. {start}"
    elif best.advice == "gradsum":
        yield "Use gradsum. Create keys with gradsum keygen keys, and run this on each machine:"
    elif best.speedup >= 1 / MIN_SPEEDUP:
        yield "Stay with NCCL, since gradsum would be about as fast. To try it anyway:"
    else:
        yield "Stay with NCCL, since gradsum would be slower."
        if found.inputs.nccl_seconds is None:
            enough = _format_seconds(MIN_SPEEDUP * seconds)
            yield f"If a step under torchrun takes over {enough}, plan again with --nccl-step-ms."
        return
    words = ["gradsum run", *best.flags, "--keys keys", f"--nnodes {machines.count}"]
    words += [f"--nproc-per-node {machines.gpus}", "--node-rank $NODE --master-addr $MASTER"]
    yield f"  {' '.join(words)} train.py"
    if adds_servers:
        yield "At the same time, run this on each CPU machine, with the same keys:"
        yield f"  gradsum server --coordinator $MASTER:{DEFAULT_PORT} --shards auto --keys keys"
    if "--compare" in best.flags:
        yield "This command does not encrypt gradients once NCCL has proved faster for them."
        yield "In a first run, add --verify to check values. --compare-all would time both systems."
        return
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


def _format_step(seconds: float) -> str:
    """Return a time with three digits, since the steps of a table may differ by little."""
    if seconds < 0.9995:
        return f"{seconds * 1e3:.3g} ms"
    return _format_seconds(seconds)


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
