"""The options of ``gradsum plan``."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any, Final

from gradsum.deploy.plan import quantities
from gradsum.deploy.plan.estimator.collective_times import STRATEGIES
from gradsum.deploy.plan.estimator.link_bytes import COMPRESSIONS, PRECISIONS
from gradsum.deploy.plan.models import MODELS
from gradsum.system.paths import typed

# The default machines resemble two of AWS's g5.12xlarge.
DEFAULT_MACHINES: Final = 2
DEFAULT_GPUS: Final = 4
DEFAULT_GBPS: Final = 40.0
VCPUS_PER_GPU: Final = 12
GIB_PER_GPU: Final = 48
BUS_GB_PER_SECOND: Final = 10.0

DEFAULT_ADAPTERS: Final = quantities.Adapters(share=0.005)
"""About rank 16 on all linear layers of an 8B model."""

_MAX_GPUS: Final = 64

_EXAMPLE: Final = (
    "Example: gradsum plan --strategy fsdp2 --parameters 8B --workers 2 --workers-per-machine 8 "
    "--gbps 25 --interconnect nvlink --step-ms 5s"
)


class _StoreGiven(argparse.Action):
    """Stores a value, and adds its flag to ``given``, since the value may equal the default."""

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: Any = None) -> None:
        setattr(namespace, self.dest, values)
        namespace.given = (*namespace.given, self.option_strings[0])


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``gradsum plan`` to the parser."""
    parser.register("action", None, _StoreGiven)
    parser.set_defaults(given=())
    parser.epilog = _EXAMPLE
    _add_job_arguments(parser.add_argument_group("the job"))
    _add_time_arguments(parser.add_argument_group("measured times"))
    _add_machine_arguments(parser.add_argument_group("the training machines"))
    _add_server_arguments(parser.add_argument_group("CPU machines"))
    _add_site_arguments(parser.add_argument_group("sites"))
    parser.add_argument("--json", action="store_true", help="print all values as JSON")


def _add_job_arguments(group: argparse._ArgumentGroup) -> None:
    size = group.add_mutually_exclusive_group(required=True)
    size.add_argument(
        "--parameters",
        type=quantities.parse_parameters,
        metavar="COUNT",
        help="size of the model, such as 8B or 350M",
    )
    size.add_argument("--model", choices=list(MODELS), help="a model whose size is built in")
    size.add_argument(
        "--profile",
        type=typed,
        metavar="FILE",
        help="a JSON file with the sizes and times of the model's layers",
    )
    add = group.add_argument
    add(
        "--strategy",
        type=quantities.parse_strategy,
        choices=list(STRATEGIES),
        default="ddp",
        help="how the job trains (default %(default)s)",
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
        type=quantities.parse_count,
        default=1,
        metavar="N",
        help="passes whose gradients accumulate in a step (default %(default)s)",
    )
    add(
        "--precision",
        type=quantities.parse_precision,
        choices=list(PRECISIONS),
        help="what the gradients hold: float32, bfloat16 or float16 values in float32 as under "
        "autocast, or bfloat16 (default: amp for ddp, else bf16)",
    )
    add(
        "--compression",
        choices=["none", *COMPRESSIONS],
        default="none",
        help="the lossy compression of DDP's gradients (default %(default)s)",
    )
    add("--no-condense", action="store_true", help="the job turns the setting condense off")
    add("--divide-last", action="store_true", help="DDP divides last, as every plan assumes")
    add("--encrypted", action="store_true", help="the job encrypts, as every plan assumes")
    add(
        "--gather-cache-bytes",
        type=quantities.parse_cache_bytes,
        metavar="SIZE",
        help="the job's limit for the cache (default: a quarter of the memory, or up to half if "
        "the model then fits)",
    )


def _add_time_arguments(group: argparse._ArgumentGroup) -> None:
    add = group.add_argument
    add(
        "--step-ms",
        type=quantities.parse_milliseconds,
        metavar="MS",
        help="time of a whole step on one machine",
    )
    add(
        "--compute-ms",
        type=quantities.parse_milliseconds,
        metavar="MS",
        help="time of a step without any collective, instead of --step-ms (default: the seconds "
        "in --profile, or a guess from the model's size)",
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


def _add_machine_arguments(group: argparse._ArgumentGroup) -> None:
    add = group.add_argument
    add(
        "--workers",
        type=quantities.parse_count,
        default=DEFAULT_MACHINES,
        metavar="N",
        help="number of training machines (default %(default)s)",
    )
    add(
        "--workers-per-machine",
        type=partial(quantities.parse_count, most=_MAX_GPUS),
        default=DEFAULT_GPUS,
        metavar="W",
        help="GPUs of each machine (default %(default)s)",
    )
    add(
        "--gbps",
        type=quantities.parse_rates,
        metavar="G",
        help="rate of each machine's link in Gbit/s, or one for each machine, such as 10,10,10,1 "
        f"or 3x10,1 (default {DEFAULT_GBPS:g})",
    )
    add(
        "--vcpus",
        type=partial(quantities.parse_count, most=4096),
        metavar="N",
        help=f"vCPUs of each machine (default: {VCPUS_PER_GPU} for each GPU)",
    )
    add(
        "--memory",
        type=quantities.parse_memory,
        metavar="SIZE",
        help=f"memory of each machine, such as 192GiB (default: {GIB_PER_GPU}GiB for each GPU)",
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


def _add_server_arguments(group: argparse._ArgumentGroup) -> None:
    add = group.add_argument
    add(
        "--servers",
        type=quantities.parse_ranges,
        metavar="K",
        help="numbers of CPU machines to compare, such as 4 or 0..64 or 0,8,16; for ddp, hsdp and "
        "zero2 (default: none)",
    )
    add(
        "--server-vcpus",
        type=partial(quantities.parse_count, most=4096),
        metavar="N",
        help="vCPUs of each CPU machine of --servers (default: as many as it needs)",
    )
    add(
        "--spare-gbps",
        type=quantities.parse_rates,
        metavar="G,...",
        help="rate of a CPU machine's link in Gbit/s: one for all, or one for each (default: that "
        "of --gbps)",
    )
    add(
        "--plot",
        type=typed,
        metavar="FILE",
        help="plot the step for each number of CPU machines (needs matplotlib)",
    )


def _add_site_arguments(group: argparse._ArgumentGroup) -> None:
    add = group.add_argument
    add(
        "--sites",
        type=quantities.parse_counts,
        metavar="N,...",
        help="number of training machines in each site, such as 3,3; for ddp",
    )
    add(
        "--site-gbps",
        type=quantities.parse_rates,
        metavar="G,...",
        help="rate of a site's link to the other sites in Gbit/s: one for all, or one for each",
    )
    add(
        "--site-rtt-ms",
        type=quantities.parse_round_trip,
        metavar="MS",
        help="round trip between the sites in ms (default 0)",
    )
