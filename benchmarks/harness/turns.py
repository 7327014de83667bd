"""Times jobs in turns, so that changes in the machine's speed affect all of them alike."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from benchmarks.harness.agreement import compare_results
from benchmarks.harness.job import Job
from benchmarks.harness.links import Lab
from benchmarks.harness.spec import Spec

TURN: Final = 0.1  # least seconds of a turn: short rounds are repeated, with warm caches
SETTLED: Final = 3.0  # seconds for which an automatic slice size must not have changed
SETTLE_WITHIN: Final = 20.0  # seconds after which timing starts in any case
CPU_CLOCKS: Final = ("workers_cpu", "servers_cpu", "coordinator_cpu")


class Timing(NamedTuple):
    """The measurements of a job: ``samples`` has each quantity of ``Job.run_round`` by round."""

    spec: Spec
    nbytes: int  # one rank's payload per round
    slice_bytes: int
    samples: Mapping[str, Sequence[float]]
    summary: Mapping[str, Any] = MappingProxyType({})
    takes_mean: bool = False

    def compute_median(self, quantity: str) -> float:
        """Return the median of a quantity over the rounds."""
        return statistics.median(self.samples[quantity])

    @property
    def seconds(self) -> float:
        """Wall time of a median round, or of a mean one."""
        return (statistics.mean if self.takes_mean else statistics.median)(self.samples["seconds"])

    @property
    def cpu_seconds(self) -> float:
        """CPU time of all processes in a median round."""
        return sum(map(self.compute_median, CPU_CLOCKS))

    @property
    def wire_gb(self) -> float:
        """GB that all processes send in a round."""
        return self.nbytes * self.spec.wire_copies / 1e9


def time_in_turns(specs: Iterable[Spec], turns: int) -> dict[Spec, Timing]:
    """Run each distinct job for ``turns`` turns. All use the links of the first.

    Raises Unavailable if links cannot be shaped here, and Failed if a job fails.
    """
    distinct = list(dict.fromkeys(specs))
    first, nodes = distinct[0], list(dict.fromkeys(n for spec in distinct for n in spec.nodes))
    with ExitStack() as stack:
        lab = None
        if first.needs_lab:
            links = first.mbit, first.latency, first.tcp, first.network, first.site_numbers
            lab = stack.enter_context(Lab(nodes, *links))
        jobs = []
        for spec in distinct:  # one by one, since each probes the common links as it starts
            jobs.append(Job(spec, lab, stack))
            jobs[-1].wait_until_joined()
        for job in jobs:
            job.set_up()
        for job in reversed(jobs):
            _warm_up(job)
            if job.spec.io_threads:
                job.watch_io_threads()
        rounds: dict[Job, list[dict[str, float]]] = {job: [] for job in jobs}
        for turn in range(turns):
            for job in jobs[:: -1 if turn % 2 else 1]:
                rounds[job] += _take_turn(job)
        compare_results({job.spec: job.read_results() for job in jobs}, jobs[0].traits.tolerance)
        return {
            job.spec: Timing(
                job.spec,
                job.nbytes,
                job.read_slice_bytes(),
                {quantity: [sample[quantity] for sample in own] for quantity in own[0]},
                job.read_summary(),
                job.traits.takes_mean,
            )
            for job, own in rounds.items()
        }


def _take_turn(job: Job) -> list[dict[str, float]]:
    end, rounds = time.monotonic() + TURN, [job.run_round()]
    while job.traits.warmup_rounds is None and time.monotonic() < end:
        rounds.append(job.run_round())
    return rounds


def _warm_up(job: Job) -> None:
    """Run rounds until connections, buffers and the slice size are in their steady state."""
    spec, traits = job.spec, job.traits
    if traits.warmup_rounds is not None:
        for _ in range(traits.warmup_rounds):
            job.run_round()
        return
    if job.run_round()["seconds"] < 0.5:  # long rounds hide the cost of new buffers
        for _ in range(traits.warmup_turns):
            _take_turn(job)
    if spec.system == "gradsum" and spec.mbit and not spec.slice_bytes and traits.awaits_slice_size:
        size = job.read_slice_bytes()
        start = changed = time.monotonic()
        while time.monotonic() < min(changed + SETTLED, start + SETTLE_WITHIN):
            _take_turn(job)
            if (latest := job.read_slice_bytes()) != size:
                size, changed = latest, time.monotonic()
