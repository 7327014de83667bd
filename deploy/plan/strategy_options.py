"""The options of ``gradsum plan --strategy``, and which other options cannot go with them."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Final

from gradsum.deploy.plan import quantities
from gradsum.deploy.plan.network_options import parse_count
from gradsum.errors import ConfigError
from gradsum.scheduler.estimator.collective_times import REPLICATED, SERVED

# The default machines resemble two of AWS's g5.12xlarge.
DEFAULT_MACHINES: Final = 2
DEFAULT_GPUS: Final = 4
DEFAULT_GBPS: Final = 40.0
VCPUS_PER_GPU: Final = 12
GIB_PER_GPU: Final = 48
BUS_GB_PER_SECOND: Final = 10.0

DEFAULT_ADAPTERS: Final = quantities.Adapters(share=0.005)
"""About rank 16 on all linear layers of an 8B model."""

_NEED_STRATEGY: Final = (
    "--parameters",
    "--lora",
    "--micro-batches",
    "--vcpus",
    "--server-vcpus",
    "--memory",
    "--gather-cache-bytes",
    "--interconnect",
    "--bus",
    "--compute-ms",
    "--nccl-step-ms",
    "--nccl-gbps",
)
_OTHER_FORM: Final = "leave it out, or plan with --model or --profile"
_PROCESSES: Final = "give a machine's cores with --vcpus; the plan divides them as gradsum run does"
_REFUSED_WITH_STRATEGY: Final = {
    "--spare-gbps": _OTHER_FORM,
    "--sites": _OTHER_FORM,
    "--site-gbps": _OTHER_FORM,
    "--site-rtt-ms": _OTHER_FORM,
    "--latency-us": _OTHER_FORM,
    "--frame-us": _OTHER_FORM,
    "--costs": _OTHER_FORM,
    "--compression": _OTHER_FORM,
    "--plot": _OTHER_FORM,
    "--cores": _PROCESSES,
    "--shards": _PROCESSES,
    "--io-threads": _PROCESSES,
}


def add_strategy_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that need ``--strategy`` to the parser."""
    add = parser.add_argument_group("with --strategy").add_argument
    add(
        "--parameters",
        type=quantities.parse_parameters,
        metavar="COUNT",
        help="size of the model, such as 8B or 350M (required)",
    )
    add(
        "--lora",
        type=quantities.parse_adapters,
        nargs="?",
        const=DEFAULT_ADAPTERS,
        metavar="COUNT",
        help="train only adapters; their size, such as 42M or 1%% (default "
        f"{100 * DEFAULT_ADAPTERS.share:g}%%)",
    )
    add(
        "--micro-batches",
        type=parse_count,
        default=1,
        metavar="N",
        help="passes whose gradients accumulate in a step (default %(default)s)",
    )
    add(
        "--vcpus",
        type=partial(parse_count, most=4096),
        metavar="N",
        help=f"vCPUs of each machine (default: {VCPUS_PER_GPU} for each GPU)",
    )
    add(
        "--server-vcpus",
        type=partial(parse_count, most=4096),
        metavar="N",
        help="vCPUs of each CPU machine of --servers (default: as many as it needs)",
    )
    add(
        "--memory",
        type=quantities.parse_memory,
        metavar="SIZE",
        help=f"memory of each machine, such as 192GiB (default: {GIB_PER_GPU}GiB for each GPU)",
    )
    add(
        "--gather-cache-bytes",
        type=quantities.parse_cache_bytes,
        metavar="SIZE",
        help="the job's limit for the cache (default: a quarter of the memory, or up to half if "
        "the model then fits)",
    )
    add(
        "--interconnect",
        type=quantities.parse_interconnect,
        metavar="KIND",
        help="what connects a machine's GPUs: nvlink, pcie, or NCCL's measured bus bandwidth in "
        "GB/s (default: pcie, unless --step-ms is too short for it)",
    )
    add(
        "--bus",
        type=quantities.parse_bandwidth,
        default=BUS_GB_PER_SECOND,
        metavar="GB/S",
        help="GB/s between each GPU and the host while all GPUs copy (default %(default)g)",
    )
    add(
        "--compute-ms",
        type=quantities.parse_milliseconds,
        metavar="MS",
        help="time of a step without any collective, instead of --step-ms (default: calculated "
        "from --parameters)",
    )
    add(
        "--nccl-step-ms",
        type=quantities.parse_milliseconds,
        metavar="MS",
        help="measured time of a step on all machines under torchrun; replaces the model of NCCL",
    )
    add(
        "--nccl-gbps",
        type=quantities.parse_gbps,
        metavar="G",
        help="the bus bandwidth of nccl-tests on all GPUs, in Gbit/s: its GB/s times 8 (default: "
        "NCCL fills the link)",
    )


def refuse_unused_flags(args: argparse.Namespace) -> None:
    """Raise ConfigError for a flag that this form of the command would ignore."""
    if not args.strategy:
        for flag in args.given:
            if flag in _NEED_STRATEGY:
                hint = "replace --model or --profile with --strategy and --parameters"
                raise ConfigError(f"{flag} needs --strategy", hint=hint)
        return
    for flag in args.given:
        if flag in _REFUSED_WITH_STRATEGY:
            hint = _REFUSED_WITH_STRATEGY[flag]
            raise ConfigError(f"{flag} does not apply to --strategy", hint=hint)
    _refuse_unused_servers(args)
    for first, second in (("--step-ms", "--compute-ms"), ("--nccl-step-ms", "--nccl-gbps")):
        if first in args.given and second in args.given:
            raise ConfigError(f"{first} cannot be combined with {second}", hint="give one of them")
    if args.divide_last and args.strategy != "ddp":
        text = f"--divide-last does not apply to --strategy {args.strategy}"
        raise ConfigError(text, hint="leave it out, since it changes only DDP")
    if "--gather-cache-bytes" in args.given and args.strategy in REPLICATED:
        text = f"--gather-cache-bytes does not apply to --strategy {args.strategy}"
        raise ConfigError(text, hint="leave it out, since no weights cross the link")
    if "--gather-cache-bytes" in args.given and args.no_condense:
        text = "--gather-cache-bytes cannot be combined with --no-condense"
        raise ConfigError(text, hint="leave out one of them; --no-condense turns the cache off")
    for flag in ("--nccl-step-ms", "--nccl-gbps"):
        if flag in args.given and args.workers == 1:
            hint = "raise --workers, or give the step on one machine with --step-ms"
            raise ConfigError(f"{flag} does not apply to --workers 1", hint=hint)


def _refuse_unused_servers(args: argparse.Namespace) -> None:
    if args.servers is None:
        if args.server_vcpus is not None:
            hint = "add the number of CPU machines, such as --servers 4"
            raise ConfigError("--server-vcpus needs --servers", hint=hint)
        return
    if args.strategy not in SERVED:
        raise ConfigError(
            f"--servers does not apply to --strategy {args.strategy}, whose shards go directly "
            "between the training machines",
            hint="leave it out; CPU machines help only ddp, hsdp and zero2",
        )
    if args.workers == 1:
        raise ConfigError(
            "--servers does not apply to --workers 1, since no bytes leave a single machine",
            hint="give the number of training machines with --workers, or leave out --servers",
        )
