"""Finds the inputs of ``gradsum plan`` on which no advice should rest."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from gradsum.deploy.plan.estimator.step_times import (
    estimate_gradsum,
    estimate_nccl,
    list_zero2_steps,
)
from gradsum.deploy.plan.inputs import Inputs
from gradsum.deploy.plan.network import has_servers

MEASUREMENTS: Final = {
    "--step-ms": "time a step on one machine, and pass --step-ms",
    "--gbps": "measure the link, as with iperf3, and pass --gbps",
}
"""What the user must do in place of each guess."""

_LINK_MARGIN: Final = 0.9  # for larger frames, and for a nominal rate that is rounded down
_TOKENS: Final = 4096
_FASTEST_FLOPS: Final = 1e15  # about the peak of an H100 in bfloat16, which no training sustains
_FLOP_PER_PARAMETER: Final = 6  # for each token, in both passes


def list_missing_measurements(
    inputs: Inputs, args: argparse.Namespace, min_speedup: float
) -> tuple[str, ...]:
    """Return the flags whose guessed values would decide how a measured step of NCCL compares.

    Such a step may be long because of its computation or because of a slow link. A guess of either
    would count the rest of the step as time that gradsum saves.
    """
    if inputs.nccl_seconds is None:
        return ()
    missing = []
    if not inputs.is_timed:
        missing.append("--step-ms")
    if not args.gbps or _exceeds_link(inputs):
        missing.append("--gbps")
    elif not has_servers(args) and inputs.nccl_seconds < min_speedup * _time_transfers(inputs):
        return ()  # gradsum could not win with any computation
    return tuple(missing)


def _exceeds_link(inputs: Inputs) -> bool:
    """Return whether NCCL's measured step is too short for the fewest bytes that it must send."""
    least = estimate_nccl(replace(inputs.machines, gpus=1), inputs.training).busy.link
    return inputs.nccl_seconds is not None and inputs.nccl_seconds < _LINK_MARGIN * least


def _time_transfers(inputs: Inputs) -> float:
    """Return the seconds of gradsum's fastest step if nothing is computed."""
    idle = replace(inputs.training, compute=0.0)
    others = list_zero2_steps(inputs.machines, idle).values()
    return min([estimate_gradsum(inputs.machines, idle).seconds, *others])


def question_times(inputs: Inputs, args: argparse.Namespace) -> Iterator[str]:
    """Yield a warning if a given time is shorter than the link or the fastest GPU would need."""
    if args.gbps and _exceeds_link(inputs):
        gbps = inputs.machines.network.ring_gbps
        flag = "--gbps" if gbps == inputs.machines.link else "--site-gbps"
        yield (
            f"Check {flag}: a link of {gbps:g} Gbit/s could not carry NCCL's bytes within "
            "--nccl-step-ms. Otherwise the model, its precision or that time is wrong."
        )
    training = inputs.training
    work = _FLOP_PER_PARAMETER * training.parameters * _TOKENS * training.micro_batches
    least = 1e3 * work / _FASTEST_FLOPS
    times = {
        "--step-ms": args.step_ms,
        "--compute-ms": args.compute_ms,
        "--nccl-step-ms": args.nccl_step_ms,
    }
    for flag, milliseconds in times.items():
        if milliseconds is not None and milliseconds < least:
            yield (
                f"Check {flag}: {milliseconds:g} ms is too short for any GPU, unless its batch is "
                f"tiny. At {_FASTEST_FLOPS / 1e12:,.0f} TFLOP/s, micro-batches of {_TOKENS:,} "
                f"tokens would take {least:,.0f} ms. If you mean seconds, write {milliseconds:g}s."
            )
