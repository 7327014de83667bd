"""Times jobs on real GPUs, and keeps their processes for the next row, since they start slowly.

The jobs of a row run one after the other, because a GPU may not hold all of their models at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from typing import Any

from benchmarks.harness.errors import Failed
from benchmarks.harness.gpus import list_gpus
from benchmarks.harness.job import Job
from benchmarks.harness.links import Lab
from benchmarks.harness.series import compare_ranks, select_processes, time_rounds
from benchmarks.harness.spec import Spec
from benchmarks.harness.turns import Timing


class KeptJobs:
    """A lab and the jobs that run in it. A failure ends them all, and the next row starts anew."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._lab: Lab | None = None
        self._jobs: dict[Spec, Job] = {}

    def close(self) -> None:
        """End the jobs, and remove the lab."""
        self._lab = None
        self._jobs.clear()
        self._stack.close()

    def time_jobs(self, specs: Iterable[Spec], turns: int) -> dict[Spec, Timing]:
        """Run each distinct job for ``turns`` rounds after its warm-up, on the links of the first.

        Raises Unavailable without a GPU or without root, and Failed if a job fails.
        """
        # NCCL goes first, so that a failure of gradsum still tells the peer's time.
        distinct = sorted(dict.fromkeys(specs), key=lambda spec: spec.system == "gradsum")
        timings: dict[Spec, Timing] = {}
        results: dict[Spec, Any] = {}
        try:
            lab = self._start_jobs(distinct)
            for spec in distinct:
                job = self._jobs[select_processes(spec)]
                job.replace_workload(spec)
                timings[spec] = time_rounds(job, lab, turns)
                results[spec] = job.read_results()
                job.tear_down()
            for spec in distinct:
                compare_ranks(spec, results)
        except (Failed, OSError) as error:
            self.close()
            times = ", ".join(f"{it.spec.system} {it.seconds:.3g} s" for it in timings.values())
            raise Failed(f"{error}\nfinished before that: {times or 'no job'}") from None
        return timings

    def _start_jobs(self, specs: Sequence[Spec]) -> Lab:
        """Start the jobs side by side, unless just these are running. Return their lab."""
        if self._lab is not None and self._jobs.keys() == set(map(select_processes, specs)):
            return self._lab
        self.close()
        list_gpus()
        first = specs[0]
        nodes = list(dict.fromkeys(node for spec in specs for node in spec.nodes))
        lab = self._stack.enter_context(Lab(nodes, first.mbit, 0.0, first.tcp, first.network))
        starting: list[Job] = []
        for processes, spec in {select_processes(spec): spec for spec in specs}.items():
            self._jobs[processes] = Job(spec, lab, self._stack)
            starting.append(self._jobs[processes])
            if spec.system == "gradsum" and spec.machines > 2:  # it probes the links for its shares
                _wait_until_joined(starting)
        _wait_until_joined(starting)
        self._lab = lab
        return lab


def _wait_until_joined(starting: list[Job]) -> None:
    while starting:
        starting.pop().wait_until_joined()
