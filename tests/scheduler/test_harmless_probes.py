"""F8: probes leave equal links alone, cost little, and still find the links that are slow."""

import math

import pytest

from gradsum.scheduler.coordinator.changes import share_controller
from gradsum.scheduler.coordinator.members.job_settings import config_of
from gradsum.scheduler.links import survey
from gradsum.scheduler.plan.placement import balance, weights
from gradsum.settings.table import Settings

from .unequal_job import RATE, CrowdedJob, UnequalJob

IDLE, BUSY = (False, False), (True, True)
LAYOUTS = "abcd", "abcdxy", "wxyz"
LARGE = 400_000_000
PART = 0.005  # of a job's time


def has_equal_shares(job):
    hosts = list(job.shares)
    return list(job.shares.values()) == pytest.approx(weights("abcd", hosts))


def has_best_shares(job):
    rates = dict.fromkeys([*"abcd", *job.shares], RATE) | job.rates
    return job.compute_time() <= 1.06 * job.compute_time(balance("abcd", list(job.shares), rates))


def wait_for(job, condition, seconds=60):
    for _ in range(seconds):
        job.run(1)
        if condition(job):
            return
    raise AssertionError(f"the shares are {job.shares} after {seconds} s")


def run_crowded(hosts, seed, busy):
    """Return whether a share has moved in 120 s, and the job."""
    job, has_moved = CrowdedJob("abcd", hosts, seed, busy=busy), False
    for _ in range(120):
        has_moved |= not has_equal_shares(job)
        job.run(1)
    return has_moved, job


@pytest.mark.parametrize("seeds", [1, pytest.param(20, marks=pytest.mark.long)])
@pytest.mark.parametrize("busy", [IDLE, BUSY])
def test_equal_links_under_a_shared_limit_keep_their_shares(busy, seeds):
    runs = [run_crowded(hosts, seed, busy) for hosts in LAYOUTS for seed in range(seeds)]
    assert sum(has_moved for has_moved, _ in runs) == 0
    assert max(job.cost for _, job in runs) < PART * 120


def test_a_pace_that_keeps_changing_never_pauses_the_job():
    job = UnequalJob("abcd", "abcd")
    job.load = 1.0  # all processors slow down together
    for number in range(24):
        job.processors = dict.fromkeys("abcd", RATE / 2.4) if number % 2 else {}
        job.run(5)
    assert job.fences == 0 and 0 < job.cost < PART * 120


def test_checks_that_the_traffic_misleads_stay_within_the_budget():
    job = UnequalJob("abcd", "abcd", beside=0.5)
    job.load = 1.0
    for number in range(48):
        job.processors = dict.fromkeys("abcd", RATE / 2.4) if number % 2 else {}
        job.run(5)
        assert has_equal_shares(job)
    assert job.fences and job.cost < PART * 240


@pytest.mark.parametrize("machine", "dx")
def test_a_slow_machine_is_found_at_the_start_and_watched_at_little_cost(machine):
    job = UnequalJob("abcd", "abcdx", {machine: RATE / 10}, noise=0.3, beside=0.6)
    assert (job.shares[machine], job.plan.epoch) == (0, 1)
    job.run(120)
    assert job.fences == 0 and 0 < job.cost < PART * 120


@pytest.mark.parametrize("busy", [BUSY, (True, False), (False, True)])
def test_a_busy_end_convicts_no_link(busy):
    job = UnequalJob("abcd", "abcdx", between=lambda *ends: RATE / 9 ** ("x" in ends), busy=busy)
    assert has_equal_shares(job)
    job.run(40)
    assert job.fences == 0


@pytest.mark.parametrize("machine", "dx")
@pytest.mark.parametrize(
    ("ceiling", "load", "seconds"), [(RATE, 0.5, 10), (RATE / 5, 0.5, 10), (RATE, 1.0, 30)]
)
def test_a_slow_link_is_found_soon_after_a_busy_start(machine, ceiling, load, seconds):
    job = UnequalJob("abcd", "abcdx", {machine: RATE / 4}, busy=BUSY, ceiling=ceiling)
    job.run(5)
    job.busy, job.ceiling, job.load = IDLE, math.inf, load
    wait_for(job, lambda job: job.shares[machine] == 0, seconds)
    assert job.describe(machine)["rate"] == RATE / 4


@pytest.mark.parametrize(
    ("hosts", "machine", "factor", "beside"),
    [("abcd", "d", 2 / 3, 1.0), ("wxyz", "x", 2 / 3, 1.0), ("abcdx", "x", 0.2, 0.5)],
)
def test_a_link_that_costs_a_third_of_the_pace_is_followed_both_ways(
    hosts, machine, factor, beside
):
    job = UnequalJob("abcd", hosts, numbers=LARGE, noise=0.1, beside=beside)
    for job.load in (0.5, 1.0):
        job.run(6)
        job.rates[machine] = factor * RATE
        wait_for(job, has_best_shares)
        job.run(10)
        assert has_best_shares(job) and job.describe(machine)["limit"] == "link"
        job.rates.clear()
        wait_for(job, has_equal_shares, 50)


def test_a_link_that_stays_slow_when_the_others_recover_is_found():
    job = UnequalJob("abcd", "abcd")
    job.run(6)
    job.rates = dict.fromkeys("abcd", RATE / 4)
    job.run(200)
    job.rates = {"d": RATE / 4}
    wait_for(job, has_best_shares)


def test_a_change_that_does_not_help_is_undone_and_tried_again_later(monkeypatch):
    """Only probes see x as slow, while something else slows the job down."""
    monkeypatch.setattr(share_controller, "UNDO_SECONDS", 60.0)
    job = UnequalJob("abcd", "abcdx")
    job.run(6)
    job.between = lambda *ends: RATE / 10 if "x" in ends else math.inf
    job.load, job.processors = 1.0, {"a": RATE / 4}
    wait_for(job, lambda job: job.shares["x"] == 0, 10)
    wait_for(job, has_equal_shares, 10)
    job.run(50)
    assert has_equal_shares(job) and job.fences == 2
    job.rates["x"], job.processors = RATE / 10, {}
    job.run(40)
    assert job.shares["x"] == 0


def test_one_check_that_overstates_a_slow_link_causes_no_pause():
    job = UnequalJob("abcd", "abcdx", {"x": RATE / 10}, beside=1.6)
    probes = job.probes
    while job.probes == probes and job.step < 100:
        job.run(0.125)
    job.beside = 1.0
    job.run(5)
    assert (job.probes, job.fences) == (probes + 2, 0)


def test_a_general_load_rates_no_processor():
    job = UnequalJob("abcd", "wxyz", busy=BUSY)
    job.processors["x"] = RATE / 2
    job.run(20)
    assert has_equal_shares(job) and job.fences == 0


@pytest.mark.parametrize("ticks", range(1, 4))
def test_a_survey_survives_the_loss_of_a_machine(ticks):
    job = UnequalJob("abcd", "abcdz", {"x": RATE / 10, "z": 2 * RATE})
    job.add_server("x")
    job.add_server("y")
    while job.paused < ticks / 8:
        job.run(0.125)
    job.kill_server("y")
    job.kill_server("z")
    job.run(10)
    assert job.shares == pytest.approx(dict.fromkeys("abcd", 0.25) | {"x": 0})
    assert job.describe("x")["limit"] == "link"


def test_without_probes_links_are_equal_and_spares_sum_at_once():
    assert not config_of(Settings(probe_links=False), 4, 4).probe_links
    job = UnequalJob("abcd", "abcdx", {"x": RATE / 10}, probe_links=False)
    job.run(6)
    job.rates["d"] = RATE / 50
    job.add_server("y")
    job.run(90)
    assert job.shares == pytest.approx(dict.fromkeys("abcd", 0.1) | {"x": 0.3, "y": 0.3})
    assert (job.probes, job.describe("x")["rate"], job.describe("x")["reason"]) == (0, 0, "")
    assert UnequalJob("aa", "ax", probe_links=False).shares == {"a": 1, "x": 0}


def test_probes_that_ran_together_convict_no_link():
    links = survey.Survey()
    links.set_places(list("abcd"), list("abcd"))
    for samples in links.measure():
        for sample in samples:
            is_crowded = len(samples) > 1 and "d" in (sample.sender, sample.server)
            sample.rate = RATE / 5 if is_crowded else RATE
    assert (links.slow, links.rates["d"]) == (set(), RATE)


def always(value):
    return property(lambda self: value, lambda self, _: None)


FOLLOW = test_a_link_that_costs_a_third_of_the_pace_is_followed_both_ways, "abcd", "d", 2 / 3, 1.0
BUGS = [
    (survey.Sample, "pairs", always(1), [test_probes_that_ran_together_convict_no_link]),
    (survey.Sample, "is_busy", always(False), [test_a_busy_end_convicts_no_link, BUSY]),
    (share_controller, "BUDGET", 1.0, [test_a_pace_that_keeps_changing_never_pauses_the_job]),
    (share_controller, "SLOWER", 0.5, FOLLOW),
    (survey.Survey, "_is_faster", lambda *_: False, FOLLOW),
    (share_controller, "MIN_SPARE_GAIN", 10.0, FOLLOW),  # every change is undone
]


@pytest.mark.parametrize(("owner", "name", "value", "call"), BUGS, ids=[bug[1] for bug in BUGS])
def test_the_simulation_finds_a_planted_bug(monkeypatch, owner, name, value, call):
    monkeypatch.setattr(owner, name, value)
    with pytest.raises(AssertionError):
        call[0](*call[1:])
