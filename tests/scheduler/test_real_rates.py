"""The adaptive rules are right at the rates and sizes of real machines.

Other tests and most benchmarks slow everything down, which hides each constant with a unit.
"""

from dataclasses import replace
from itertools import product

import pytest

from gradsum.proto.condensing import ZERO_ROWS
from gradsum.scheduler.transfer.flow_control import Links
from tests.scheduler.real_rates import (
    CORES,
    Case,
    measure_losses,
    run_steps,
    run_with_rule,
    settle_slices,
)

MOST_LOSS = 1.12  # of a rule, against its best fixed setting
MOST_BYTES = 1.03  # on the links, against a job that condenses every payload

GBITS = 10, 25, 100
MACHINES = 2, 4, 8, 16
SENDERS = 1, 8
UNUSUAL = {"fp32": "zeros", "amp": "float32", "bf16": "zeros"}  # by the job's precision

QUICK_JOBS = (
    Case(10, 2, 1, "amp", "slow", "float32"),
    Case(10, 2, 1, "bf16", "fast"),
    Case(10, 2, 8, "fp32", "slow", "zeros"),
    Case(25, 4, 1, "amp", "fast"),
    Case(25, 2, 8, "bf16", "slow", "zeros"),
    Case(100, 2, 1, "fp32", "fast"),
    Case(100, 4, 8, "amp", "fast", "float32"),
    Case(100, 8, 8, "bf16", "fast", "zeros"),
    Case(100, 16, 8, "amp", "fast", "float32"),
)


def list_jobs():
    for shape in product(GBITS, MACHINES, SENDERS, UNUSUAL, CORES):
        case = Case(*shape)
        yield case
        yield replace(case, unusual=UNUSUAL[case.precision])


def mark_long(cases, quick):
    """Return the whole grid as parameters, of which ``make test`` runs only the quick ones."""
    cases = list(cases)
    assert set(quick) <= set(cases)
    for case in cases:
        yield pytest.param(case, id=str(case), marks=() if case in quick else pytest.mark.long)


@pytest.fixture(autouse=True)
def _forget_runs():
    yield
    run_steps.cache_clear()


def check_bytes(case):
    found = run_steps(case, settle_slices(case)).ratios
    assert found == pytest.approx(case.ratios, rel=MOST_BYTES - 1), (
        "senders have stopped condensing"
    )


@pytest.mark.parametrize("case", list(mark_long(list_jobs(), QUICK_JOBS)))
def test_no_rule_loses_to_its_best_fixed_setting(case):
    check_bytes(case)
    losses = measure_losses(case)
    print(case, losses)
    assert max(losses.values()) <= MOST_LOSS, losses


@pytest.mark.parametrize("cores", CORES)
@pytest.mark.parametrize("gbit", GBITS)
def test_condensing_speeds_up_autocast_on_every_link(gbit, cores):
    case = Case(gbit, 2, 1, "amp", cores)
    plain = replace(case, condense=False)
    seconds = [run_steps(each, settle_slices(each)).seconds for each in (case, plain)]
    assert seconds[0] < 0.95 * seconds[1]


FLOAT32_JOBS = [Case(*shape) for shape in product(GBITS, (2, 4), SENDERS, ["fp32"], CORES)]
LIMITED_BY_LINKS = Case(25, 2, 1, "fp32", "fast")
LIMITED_BY_CORES = Case(25, 2, 1, "fp32", "slow")


@pytest.mark.parametrize(
    "case", list(mark_long(FLOAT32_JOBS, (LIMITED_BY_LINKS, LIMITED_BY_CORES)))
)
def test_the_rule_for_float32_is_as_fast_as_the_better_fixed_setting(case):
    size = settle_slices(case)
    fixed = [run_steps(each, size).seconds for each in (case, replace(case, condense=False))]
    seconds = run_with_rule(case, size).seconds
    print(case, fixed, seconds)
    assert seconds <= 1.03 * min(fixed)
    if case in (LIMITED_BY_LINKS, LIMITED_BY_CORES):  # each defeats one fixed setting
        assert max(fixed) > 1.12 * seconds


@pytest.mark.parametrize("precision", ["amp", "bf16"])
def test_gradients_that_shrink_by_a_quarter_stay_condensed_on_slow_cores(precision):
    case = Case(100, 2, 1, precision, "slow", "float32")
    found = run_with_rule(case, settle_slices(case)).ratios
    assert found == pytest.approx(case.ratios, rel=0.005)


@pytest.mark.parametrize("case", QUICK_JOBS[:2], ids=str)
def test_a_planted_rule_that_stops_condensing_by_the_rate_is_found(case, monkeypatch):
    """It sends 32 payloads plain after one whose saved bytes take under 0.5 s/GB on the link."""
    real = Links._condense_frame

    def condense_frame(links, frame, sized):
        link = links.by_peer[frame.peer]
        level = link.condensing
        length = frame.header.length
        paused = getattr(links, "paused", 0)
        if paused:
            link.condensing = min(level, ZERO_ROWS)
        size = real(links, frame, sized)
        link.condensing = level
        if level and paused:
            links.paused = max(paused - length, 0)
        elif level and length - size < links.uplink.rate * 0.5e-9 * length:
            links.paused = 32 * length
        return size

    monkeypatch.setattr(Links, "_condense_frame", condense_frame)
    with pytest.raises(AssertionError, match="stopped condensing"):
        check_bytes(case)
