"""Times jobs on the fake CUDA one after the other. They share processes, which start slowly."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

from benchmarks.harness.errors import Failed
from benchmarks.harness.job import Job
from benchmarks.harness.links import Lab
from benchmarks.harness.spec import Spec
from benchmarks.harness.turns import Timing

BFLOAT16: Final = 1e-2  # the relative tolerance for sums that are rounded differently


def time_in_series(specs: Iterable[Spec], turns: int) -> dict[Spec, Timing]:
    """Run each distinct job for ``turns`` rounds after its warm-up.

    Raises Unavailable if links cannot be shaped here, and Failed if a job fails.
    """
    series: dict[Spec, list[Spec]] = {}
    for spec in dict.fromkeys(specs):
        series.setdefault(select_processes(spec), []).append(spec)
    timings, results = {}, {}
    for members in series.values():
        first = members[0]
        lab = Lab(first.nodes, first.mbit, first.latency, first.tcp, first.network)
        with lab, ExitStack() as stack:
            job = Job(first, lab, stack)
            job.wait_until_joined()
            for spec in members:
                job.replace_workload(spec)
                timings[spec], results[spec] = time_rounds(job, lab, turns), job.read_results()
                compare_ranks(spec, results)
    return timings


def select_processes(spec: Spec) -> Spec:
    """Return what jobs must have in common to share their processes."""
    processes = replace(spec, nbytes=0, workload="", options=(), needs=(), compression="none")
    return replace(processes, timed_mbit=0.0, front_end="optimizer")


def time_rounds(job: Job, lab: Lab, turns: int) -> Timing:
    """Time the last rounds. One can be enough for NCCL, whose transfers take a calculated time."""
    spec = job.spec
    timed = 1 if spec.system == "nccl" and not job.traits.repeats_nccl else turns
    job.set_up()
    for _ in range((job.traits.warmup_rounds or 0) + turns - timed):
        job.run_round()
    job.end_warm_up()
    if spec.timed_mbit:
        lab.change_rate(spec.timed_mbit)
    rounds = [job.run_round() for _ in range(timed)]
    if spec.timed_mbit:
        lab.change_rate(spec.mbit)
    samples = {quantity: [sample[quantity] for sample in rounds] for quantity in rounds[0]}
    timing = Timing(spec, job.nbytes, 0, samples, job.read_summary())
    print(f"{spec.system} {dict(spec.options)}: {timing.seconds:.3g} s", file=sys.stderr)
    return timing


def compare_ranks(spec: Spec, results: Mapping[Spec, Sequence[Sequence[float]]]) -> None:
    """Raise Failed unless each rank has the result that it had in the first job with this work."""
    work = spec.workload, spec.options
    first = next(other for other in results if (other.workload, other.options) == work)
    is_exact = spec.workers == 2 and spec.compression == first.compression  # two terms commute
    tolerance = 0.0 if is_exact else BFLOAT16
    for rank, (expected, actual) in enumerate(zip(results[first], results[spec], strict=True)):
        pairs = zip(expected, actual, strict=True)
        if wrong := sum(not math.isclose(a, b, rel_tol=tolerance) for a, b in pairs):
            raise Failed(
                f"{wrong} values differ on rank {rank}: {actual} of {spec}\n"
                f"and {expected} of {first}"
            )
