"""Slices change at immediate fences (E10), under all faults: no sum is wrong or missing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import pytest

from gradsum.worker.protocol.operations import Operations
from tests.sim import cluster
from tests.sim.immediate import SteplessCluster
from tests.sim.machines import settle
from tests.sim.workload import draw

KINDS = pytest.mark.parametrize(
    ("losses", "relays"), [(False, False), (True, False), (False, True), (True, True)]
)


def run_seeds(seeds: Iterable[int], losses: bool = False, relays: bool = False) -> Counter[str]:
    counts: Counter[str] = Counter()
    for seed in seeds:
        job = draw(seed, losses=losses)
        job.newcomers = ()
        stepless = SteplessCluster(settle(job, seed) if relays else job)
        stepless.run()
        counts += stepless.counts
    return counts


@KINDS
def test_immediate_fences_change_no_sum(losses: bool, relays: bool) -> None:
    counts = run_seeds((3, 4, 5, 7, 14), losses, relays)
    assert min(counts["completed"], counts["repeated"], counts["refused"]) >= 1, counts


@pytest.mark.long
@pytest.mark.timeout(0)
@KINDS
def test_immediate_fences_change_no_sum_in_many_jobs(losses: bool, relays: bool) -> None:
    assert run_seeds(range(400), losses, relays)["completed"] >= 200


BUGS = {
    "a root pauses during its broadcast": (Operations, "is_broadcasting", lambda self: False, 0),
    "operations start during the fence": (Operations, "pause", lambda self: None, 0),
    "sums in flight are not waited for": (Operations, "consumed", lambda self, target: True, 4),
}
"""The method to replace, its replacement, and a seed that is known to find the bug."""


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, name, replacement, first = BUGS[bug]
    monkeypatch.setattr(cluster, "LIMIT", 30.0)
    with monkeypatch.context() as patch, pytest.raises(AssertionError):
        patch.setattr(owner, name, replacement)
        for seed in (first, *range(200)):
            run_seeds([seed])
    print(f"{bug}: seed {seed}")
    run_seeds([seed])  # without the planted bug the seed passes
