"""Every combination equals its single-process reference, or is refused by name at set-up."""

import itertools
import shutil
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.combinations import (
    comparison,
    crossing,
    division,
    experts,
    pipelines,
    shards,
    sparse,
    tables,
    verification,
)
from tests.combinations.cases import CASES, COMPRESSIONS, TOPOLOGIES, cover_pairs
from tests.combinations.practices import PRACTICES, SCRIPTS, History
from tests.combinations.table import PAGE, render_page
from tests.combinations.ways import WAYS
from tests.combinations.worker import make_scenario
from tests.e2e.runner import ScenarioRunner

QUICK = cover_pairs()
CASES_PER_LAUNCH = 250
"""Workers never free a process group (see process_groups.py), so they are replaced in time."""


@pytest.fixture(scope="module")
def run_scenario(tmp_path_factory):
    def run_scenario(scenario):
        number = next(played)
        if number % CASES_PER_LAUNCH == 0:
            assert not runner.close()
        results = runner.run(scenario)
        assert not any(result.get("alarms") for result in results), results
        return results

    played, threads = itertools.count(), torch.get_num_threads()
    torch.set_num_threads(1)  # as in the workers, for the same order of additions
    with closing(ScenarioRunner(tmp_path_factory.mktemp("runner"), drift="error")) as runner:
        yield run_scenario
        torch.set_num_threads(threads)
        assert not runner.close()


def compute_reference(case, history, ranks):
    per_machine = ranks if case.topology == "relay" else TOPOLOGIES[case.topology].per_machine
    scripts = [SCRIPTS[case.practice](case.problem, rank, 0) for rank in range(ranks)]
    network = case.effective_compression, per_machine, case.topology in ("relay", "site")
    with np.errstate(all="ignore"):
        return WAYS[case.way].reference(scripts, *network).run(history)


def check_results(case, results, is_order_free=False):
    refusals = [result.get("refusal", "") for result in results]
    if case.refusals:
        assert all(any(text in each for text in case.refusals) for each in refusals), results
        return
    assert not any(refusals), refusals
    (history,) = {History(*result["history"]) for result in results}
    expected = compute_reference(case, history, len(results))
    assert all(weight.isfinite().all() for weight in expected[0].values())
    ranks = [torch.load(result["weights"], weights_only=True) for result in results]
    tolerance = 1e-5 if case.problem.lossless or is_order_free else 0.0
    for runs, weights in zip(ranks, expected, strict=True):
        torch.testing.assert_close(runs, [weights] * (len(runs) or 1), rtol=0, atol=tolerance)
        for run in runs:
            run.pop(SCRIPTS[case.practice].split, None)
    for other in ranks[1:]:
        torch.testing.assert_close(other, ranks[0], rtol=0, atol=0)
    shutil.rmtree(Path(results[0]["weights"]).parent)


@pytest.mark.parametrize(
    "case", [pytest.param(c, id=c.id, marks=[] if c in QUICK else pytest.mark.long) for c in CASES]
)
def test_case(case, run_scenario):
    check_results(case, run_scenario(make_scenario(case)))


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(c, id=c.id, marks=[] if c in pipelines.QUICK else pytest.mark.long)
        for c in pipelines.CASES
    ],
)
def test_pipeline(case, run_scenario):
    for result in run_scenario(pipelines.make_scenario(case)):  # the workers compare the weights
        assert bool(result["refusal"]) == bool(case.refusals), result
        assert all(text in result["refusal"] for text in case.refusals), result


@pytest.mark.parametrize(
    "case",
    [pytest.param(c, marks=[] if c in tables.QUICK else pytest.mark.long) for c in tables.CASES],
)
def test_hosted_table(case, run_scenario):
    for result in run_scenario(tables.make_scenario(case)):  # the workers compare the rows
        is_refused = case.split("-")[1] in tables.REFUSED
        assert ("does not support hosted tables" in result["refusal"]) == is_refused, result
        assert bool(result["refusal"]) == is_refused, result


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(c, id=c.id, marks=[] if c.topology == "direct" else pytest.mark.long)
        for c in sparse.CASES
    ],
)
def test_sparse_gradients(case, run_scenario):
    for result in run_scenario(sparse.make_scenario(case)):  # the workers compare the weights
        assert bool(result["refusal"]) == bool(case.refusals), result
        assert not case.refusals or any(text in result["refusal"] for text in case.refusals), result


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(c, id=c.id, marks=[] if c in comparison.QUICK else pytest.mark.long)
        for c in comparison.CASES
    ],
)
def test_compare(case, run_scenario):
    check_results(case, run_scenario(comparison.make_scenario(case)))


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(c, id=c.id, marks=[] if c in verification.QUICK else pytest.mark.long)
        for c in verification.CASES
    ],
)
def test_verify(case, run_scenario):
    check_results(case, run_scenario(verification.make_scenario(case)))


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(c, id=c.id, marks=[] if c in shards.QUICK else pytest.mark.long)
        for c in shards.CASES
    ],
)
def test_collectives(case, run_scenario):
    check_results(case, run_scenario(shards.make_scenario(case)))


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(c, id=c.id, marks=[] if c in division.QUICK else pytest.mark.long)
        for c in division.CASES
    ],
)
def test_divide_last(case, run_scenario):
    check_results(case, run_scenario(division.make_scenario(case)), is_order_free=True)


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(c, id=c.id, marks=[] if c in crossing.QUICK else pytest.mark.long)
        for c in crossing.CASES
    ],
)
def test_nonblocking(case, run_scenario):
    results = run_scenario(crossing.make_scenario(case))
    check_results(case, results)
    must_wait = "+ef" in case.compression or SCRIPTS[case.practice].needs_process_group
    for result in results:
        assert set(result["postponed"]) == {not must_wait}


@pytest.mark.parametrize(
    "case",
    [pytest.param(c, marks=[] if c in experts.QUICK else pytest.mark.long) for c in experts.CASES],
)
def test_experts_by_machine(case, run_scenario):
    for result in run_scenario(experts.make_scenario(case)):  # the workers compare the weights
        is_refused = case.split("-")[1] in experts.REFUSED
        assert ("split over the ranks" in result["refusal"]) == is_refused, result
        assert bool(result["refusal"]) == is_refused, result


def test_the_quick_cases_cover_every_pair():
    covered = {pair for case in QUICK for pair in case.pairs}
    for one, other in itertools.combinations((WAYS, COMPRESSIONS, PRACTICES), 2):
        assert covered >= set(itertools.product(one, other))


def test_the_table_in_the_manual_is_current():
    assert PAGE.read_text("utf-8") == render_page(), "run: python -m tests.combinations.table"
