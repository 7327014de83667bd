"""Tells who plans machines of several GPUs with ``--model`` to plan with ``--strategy``."""

from __future__ import annotations

import argparse
import textwrap
from collections.abc import Iterator, Sequence
from typing import Final

from gradsum.deploy.plan.quantities import MAX_PARAMETERS, MIN_PARAMETERS
from gradsum.deploy.plan.strategy_inputs import LINK_RANGE_GBPS, TIME_RANGE_MS
from gradsum.scheduler.estimator.profiles import BYTES, Profile

_WIDTH: Final = 100


def describe_relay(args: argparse.Namespace, shape: Profile, step: float | None) -> Iterator[str]:
    """Yield what the simulation models, and the command that plans the same job on GPUs.

    Args:
        step: The seconds of the computation, if they are known.
    """
    relay = "one relay process"
    if args.shards > 1:
        relay = f"one relay of {args.shards} processes"
    text = (
        f"This estimate models {relay} on each machine, which sums the gradients of its "
        f"{args.workers_per_machine} workers on the CPU. Under gradsum run, GPUs sum their "
        "gradients first, which can be several times as fast. For machines of GPUs, run this "
        "command instead, and add --interconnect nvlink if they have NVLink"
    )
    if args.compression != "none":
        text += ". It does not model --compression"
    yield from textwrap.wrap(f"{text}:", _WIDTH, break_on_hyphens=False)
    line = "  gradsum plan"
    for option in _list_options(args, shape, step):
        if len(f"{line} {option} \\") > _WIDTH:
            yield f"{line} \\"
            line = "   "
        line += f" {option}"
    yield line
    yield ""


def _list_options(args: argparse.Namespace, shape: Profile, step: float | None) -> Iterator[str]:
    """Yield the job's options, within the narrower ranges that ``--strategy`` accepts."""
    yield "--strategy ddp"
    parameters = _clamp(shape.nbytes / BYTES, MIN_PARAMETERS, MAX_PARAMETERS)
    yield f"--parameters {float(f'{parameters / 1e6:.4g}'):.12g}M"
    yield f"--workers {args.workers}"
    yield f"--workers-per-machine {args.workers_per_machine}"
    yield f"--gbps {_clamp(args.gbps[0], *LINK_RANGE_GBPS):g}"
    yield f"--precision {args.precision}"
    if step is not None:
        yield f"--compute-ms {_clamp(step * 1e3, *TIME_RANGE_MS):g}"
    if args.no_condense:
        yield "--no-condense"
    if args.divide_last:
        yield "--divide-last"
    if args.workers > 1:
        yield f"--servers {_format_counts(args.servers or range(args.workers + 1))}"


def _clamp(value: float, least: float, most: float) -> float:
    return min(max(value, least), most)


def _format_counts(counts: Sequence[int]) -> str:
    if len(counts) > 1 and counts[-1] - counts[0] == len(counts) - 1:
        return f"{counts[0]}..{counts[-1]}"
    return ",".join(map(str, counts))
