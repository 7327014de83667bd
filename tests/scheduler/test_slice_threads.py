"""The slice controller against a modeled link and thread."""

from types import SimpleNamespace

import pytest

from gradsum.scheduler.tuning.slice_controller import MEMORY, RETRY
from gradsum.scheduler.tuning.slice_meter import PERIOD, SliceMeter
from gradsum.scheduler.tuning.slice_size import LARGEST

from .modeled_job import GBIT, ModeledJob

RELAY = {"frame": 520e-6, "byte": 2.1e-9}
STEPS = [(0.0, 1.0), (0.7, 0.3), (9.0, 1.0)]


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("role", ["sender", "server"])
@pytest.mark.parametrize(("costs", "sizes"), [({}, [4096]), (RELAY, [1024, 2048])])
def test_a_busy_thread_gets_larger_slices_and_never_smaller_ones(costs, sizes, role, step):
    job = ModeledJob(100 * GBIT, role=role, step=step, **costs)
    job.run(200)
    assert job.sizes == sizes
    assert job.compute_rate(job.size) > 0.94 * job.compute_rate(LARGEST)


@pytest.mark.parametrize("seed", range(10))
def test_noise_neither_shrinks_the_slices_of_a_busy_thread_nor_undoes_their_growth(seed):
    job = ModeledJob(100 * GBIT, step=STEPS[seed % 3], noise=0.3, seed=seed, **RELAY)
    assert job.run(400) == 2048
    assert job.sizes == sorted(job.sizes) and job.sizes[0] > 256


def test_a_thread_that_is_slow_for_its_bytes_keeps_its_slices():
    job = ModeledJob(100 * GBIT, machines=4, nbytes=10**9)
    assert job.run(30) == 4096
    job.byte = 20e-9
    assert job.run(3 * MEMORY) == 4096


def test_slices_stay_large_once_they_have_made_the_link_the_limit():
    job = ModeledJob(2.4 * GBIT, **RELAY)
    job.run(3 * RETRY)
    assert job.sizes == [1024]
    assert job.compute_rate(job.size) == job.link


@pytest.mark.parametrize("noise", [0.0, 0.05])
def test_slices_shrink_when_the_link_of_a_busy_thread_really_gets_slower(noise):
    job = ModeledJob(100 * GBIT, machines=4, noise=noise, **RELAY)
    large = job.run(60)
    job.link = 0.4 * GBIT
    assert job.run(MEMORY - 5) == large >= 2048
    job.run(2 * RETRY)
    assert job.sizes[job.sizes.index(large) :] == [large, 128]


@pytest.mark.parametrize("step", [*STEPS, (50.0, 0.1)])
@pytest.mark.parametrize(
    ("mbit", "machines", "sizes"),
    [(400, 2, []), (400, 4, [128]), (400, 8, [64]), (1000, 2, [512]), (1000, 8, [128])],
)
def test_a_link_that_limits_the_job_sets_the_size_at_once_and_for_good(mbit, machines, sizes, step):
    job = ModeledJob(mbit / 1000 * GBIT, machines, step=step, noise=0.05)
    job.run(step[0] + 1)
    assert job.sizes == sizes
    job.run(2100 if step[0] > 10 else 150)
    assert job.sizes == sizes


@pytest.mark.parametrize(("load", "sizes"), [(0.9, []), (0.5, [512])])
def test_a_thread_that_waits_for_a_core_is_not_busy(load, sizes):
    job = ModeledJob(GBIT, machines=4, frame=0.0, byte=1 / GBIT, load=load)
    job.run(60)
    assert job.sizes == sizes


def test_many_senders_on_a_slow_link_get_small_slices_once_their_threads_are_measured():
    job = ModeledJob(GBIT, frame=20e-6)
    assert job.run(PERIOD) == 256
    assert job.run(1) == 32


@pytest.mark.parametrize(("gbit", "size"), [(25, 512), (100, 2048)])
def test_eight_workers_that_share_a_link_get_slices_for_all_of_it(gbit, size):
    job = ModeledJob(gbit * GBIT, machines=8, per_machine=8, frame=1e-6, byte=1e-10)
    assert job.run(30) == size
    assert job.controller.rate == pytest.approx(gbit * GBIT)


@pytest.mark.parametrize("step", STEPS[:2])
@pytest.mark.parametrize("noise", [0.0, 0.1])
@pytest.mark.parametrize(
    ("options", "worse"), [({"link": 100 * GBIT}, 4096), ({"link": 2 * GBIT, "frame": 1e-6}, 64)]
)
def test_a_change_that_lowers_the_rate_is_undone_and_tried_ever_more_rarely(
    options, worse, noise, step
):
    job = ModeledJob(**options, factors={worse: 0.5, worse // 2: 0.5}, noise=noise, step=step)
    assert job.run(3 * RETRY + 150) == 256
    assert job.sizes == [worse, 256] * 3
    times = [time for time, _ in job.changes]
    assert times[1] - times[0] <= 2.5 * PERIOD / step[1]
    assert (times[2] - times[1], times[4] - times[3]) == (RETRY, 2 * RETRY)


def test_a_lowered_rate_does_not_shrink_the_slices_further_after_it_has_been_undone():
    job = ModeledJob(2 * GBIT, frame=1e-6, factors={64: 0.5, 32: 0.25, 16: 0.1}, step=(19.0, 1.0))
    assert job.run(RETRY) == 256
    assert job.sizes == [64, 256]


def test_an_undone_change_does_not_bar_the_slices_of_a_slower_link():
    job = ModeledJob(2 * GBIT, frame=1e-6, nbytes=10**9, factors={64: 0.5})
    job.run(30)
    job.link = 0.2 * GBIT
    job.run(MEMORY + 10)
    assert job.sizes == [64, 256, 16]


def test_a_link_that_slows_down_during_a_change_delays_it_only_briefly():
    job = ModeledJob(2 * GBIT, frame=1e-6, nbytes=10**9)
    assert job.run(PERIOD + 1) == 64
    job.link = 0.2 * GBIT
    job.run(MEMORY + 5)
    assert job.sizes == [64, 256, 16]


def measure(*beats):
    """Return the measurements of senders whose beats are their pushed bytes and busy seconds."""
    meter, found = SliceMeter(1), []
    for now, beat in enumerate(beats):
        infos = [{"pushed_plain": pushed, "busy_seconds": busy} for pushed, busy in beat]
        senders = [SimpleNamespace(load=0.1, info=info) for info in infos]
        found.append(meter.add_sample(senders, [], 1.0, 1.0, PERIOD * now))
    return [each.busy_thread for each in found if each]


def test_an_understated_rate_does_not_hide_a_busy_thread():
    assert measure([(0, 0)], [(5, 3.9)], [(10, 6.9)]) == [True, False]


def test_a_measurement_does_not_span_a_change_of_members():
    assert measure([(0, 0)], [(4, 4)], [(8, 5)]) == [True, False]
    assert measure([(0, 0)], [(4, 4), (4, 9)], [(8, 5), (8, 9)]) == [False]
    assert measure([(9, 9)], [(12, 12)], [(0, 0)], [(4, 4)]) == [True]


@pytest.mark.parametrize("value", ["x", None, -1.0, float("nan"), float("inf"), 10**400])
def test_a_counter_that_is_no_amount_counts_as_zero(value):
    assert measure([(0, 0)], [(4, value)], [(value, 9)]) == [False]
