"""The options of ``gradsum plan``. Parsing them imports no simulator, whose import is slow."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any, Final

from gradsum.deploy.plan.network_options import (
    MAX_MACHINES,
    add_network_arguments,
    parse_count,
    parse_positive,
    parse_rates,
)
from gradsum.deploy.plan.quantities import parse_milliseconds, parse_precision, parse_strategy
from gradsum.deploy.plan.strategy_options import (
    DEFAULT_GBPS,
    DEFAULT_GPUS,
    DEFAULT_MACHINES,
    add_strategy_arguments,
)
from gradsum.scheduler.estimator.collective_times import STRATEGIES
from gradsum.scheduler.estimator.link_bytes import COMPRESSIONS, PRECISIONS
from gradsum.scheduler.estimator.profiles import MODELS
from gradsum.settings.values import split_list
from gradsum.system.paths import typed

MAX_PER_MACHINE: Final = 64
"""Maximum number of workers on one machine to plan for."""

DEFAULT_ROWS: Final = 65
"""Maximum number of rows without --servers. Each takes a fraction of a second, so 10,000 would take
an hour."""

LATENCY_US: Final = 100.0
"""Microseconds from one machine to another, as in a data center."""

FRAME_US: Final = 150.0
"""Microseconds that sending or receiving one slice occupies a thread without measured costs."""

SIMULATION_NOTE: Final = (
    "gradsum plan: this models only the all-reduces of a replicated model, with spare CPU machines "
    "or sites; to compare DDP, FSDP, ZeRO or LoRA on GPUs with NCCL, use --strategy"
)
"""What the command says on stderr without --strategy."""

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
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument(
        "--strategy",
        type=parse_strategy,
        choices=list(STRATEGIES),
        help="how the job trains; compares a step of gradsum run with one of NCCL",
    )
    what.add_argument("--model", choices=MODELS, help="a model whose profile is built in")
    what.add_argument("--profile", type=typed, metavar="FILE", help="a model profile (JSON)")
    parser.add_argument(
        "--workers",
        type=parse_count,
        metavar="N",
        help=f"number of worker machines (required without --strategy, else {DEFAULT_MACHINES})",
    )
    parser.add_argument(
        "--workers-per-machine",
        type=partial(parse_count, most=MAX_PER_MACHINE),
        default=1,
        metavar="W",
        help="workers per machine, usually one per GPU (default %(default)s, "
        f"or {DEFAULT_GPUS} with --strategy)",
    )
    parser.add_argument(
        "--gbps",
        type=parse_rates,
        metavar="G",
        help="rate of each machine's link in Gbit/s, or one for each worker machine, such as "
        f"10,10,10,1 or 3x10,1 (required without --strategy, else {DEFAULT_GBPS:g})",
    )
    add_network_arguments(parser)
    parser.add_argument(
        "--servers",
        type=_range,
        metavar="K",
        help="numbers of CPU servers, such "
        f"as 4 or 0..64 or 0,8,16 (default 0..N in at most {DEFAULT_ROWS} "
        "steps); with --strategy ddp, hsdp or zero2, it also says how many CPU machines are worth "
        "renting (default: none)",
    )
    parser.add_argument(
        "--step-ms",
        type=parse_milliseconds,
        metavar="MS",
        help="compute time per step "
        "in ms (default: the seconds in --profile, or as long as plain gradients take with one "
        "server per worker); with --strategy, the time of a whole step on one machine",
    )
    parser.add_argument(
        "--latency-us",
        type=parse_positive,
        default=LATENCY_US,
        metavar="US",
        help="latency between two machines (default %(default)g)",
    )
    parser.add_argument(
        "--frame-us",
        type=parse_positive,
        default=FRAME_US,
        metavar="US",
        help="time that one slice occupies a thread (default: as measured, or %(default)g with "
        "--costs none)",
    )
    parser.add_argument(
        "--costs",
        type=lambda text: text if text == "none" else typed(text),
        metavar="FILE",
        help="CPU costs measured on your machines, or none to charge only --frame-us "
        "(default: built-in measurements)",
    )
    parser.add_argument(
        "--precision",
        type=parse_precision,
        choices=list(PRECISIONS),
        default="fp32",
        help="what the gradients hold: float32 (default), bfloat16 or float16 values in float32 as "
        "under autocast, or bfloat16; with --strategy, the default is amp for ddp, else bf16",
    )
    parser.add_argument(
        "--compression",
        choices=["none", *COMPRESSIONS],
        default="none",
        help="the job's compression (default %(default)s)",
    )
    parser.add_argument(
        "--no-condense", action="store_true", help="the job turns the setting condense off"
    )
    parser.add_argument(
        "--divide-last", action="store_true", help="the job divides gradients after their sum"
    )
    parser.add_argument("--encrypted", action="store_true", help="the job uses keys and encrypts")
    parser.add_argument(
        "--cores",
        type=parse_positive,
        metavar="C",
        help="cores for gradsum on each machine (default: one for each thread)",
    )
    parser.add_argument(
        "--shards",
        type=parse_count,
        default=1,
        metavar="S",
        help="processes of each server and relay (default %(default)s)",
    )
    parser.add_argument(
        "--io-threads",
        type=parse_count,
        default=1,
        metavar="T",
        help="I/O threads of each process (default %(default)s)",
    )
    parser.add_argument(
        "--plot", type=typed, metavar="FILE", help="write a plot to FILE (needs matplotlib)"
    )
    parser.add_argument("--json", action="store_true", help="print all values as JSON")
    add_strategy_arguments(parser)


def list_missing_flags(args: argparse.Namespace) -> list[str]:
    """Return the flags that this form of the command requires, but lacks."""
    required = ("--parameters",) if args.strategy else ("--workers", "--gbps")
    return [flag for flag in required if flag not in args.given]


def _range(text: str) -> tuple[int, ...]:
    """Parse server counts written as ``4``, ``0..64`` or ``0,8,16``."""
    found: set[int] = set()
    for part in split_list(text):
        low, dots, high = part.partition("..")
        ends = (low, high if dots else low)
        if not all(end.isascii() and end.isdigit() and int(end) <= MAX_MACHINES for end in ends):
            expected = "numbers or ranges, such as 4, 0..64 or 0,8,16"
            raise argparse.ArgumentTypeError(f"{text!r}: expected {expected}")
        found.update(range(int(ends[0]), int(ends[1]) + 1))
    if not found:
        raise argparse.ArgumentTypeError(f"{text!r} is an empty range")
    return tuple(sorted(found))
