"""The schedule and the verdict of --compare."""

import pytest

from gradsum.worker.data_parallel.backend import comparison_core as core

SERVICE, BACKEND = core.Path


def take_step(schedule, *paths):
    for path in paths:
        schedule.count_call("world", path)
    return schedule.end_step()


def test_thirty_steps_give_ten_samples_of_each_path():
    schedule, steps = core.Schedule(), ""
    while not schedule.is_decided:
        letter = schedule.path.value[0]
        steps += letter.upper() if take_step(schedule, schedule.path) else letter
        if not schedule.remaining_steps:
            schedule.advance(schedule.next_path or SERVICE)
    assert steps == "sssssssSSSSSbBBBBBsSSSSSbBBBBB"


@pytest.mark.parametrize("paths", [(SERVICE,), (SERVICE, BACKEND)])
def test_a_step_that_used_the_other_path_does_not_count(paths):
    schedule = core.Schedule()
    schedule.advance(BACKEND)
    take_step(schedule, BACKEND)
    assert not take_step(schedule, *paths)
    assert schedule.remaining_steps == 5


def test_a_lease_ends_with_the_block_even_after_an_evaluation():
    schedule = core.Schedule()
    assert schedule.estimate_calls("world") == 1
    take_step(schedule, *[SERVICE] * 3)
    take_step(schedule, *[SERVICE] * 500)
    schedule.count_call("world", SERVICE)
    assert schedule.estimate_calls("world") == 29
    assert schedule.estimate_calls("other") == 1


@pytest.mark.parametrize(("calls", "lease"), [(10, 1), (160, 10), (9000, 256)])
def test_leases_grow_on_a_rank_without_steps(calls, lease):
    schedule = core.Schedule()
    for _ in range(calls):
        schedule.count_call("world", SERVICE)
    assert schedule.estimate_calls("world") == lease


def test_one_optimizer_counts_until_it_stops():
    counter = core.StepCounter()
    assert [counter.ends_step(each) for each in [1, 2, 2] * 9] == [True, False, False] * 9
    assert [counter.ends_step(2) for _ in range(7)] == [False] * 5 + [True] * 2


@pytest.mark.parametrize(("seconds", "path"), [(0.98, BACKEND), (0.995, SERVICE), (2, SERVICE)])
def test_the_faster_path_wins_despite_a_pause(seconds, path):
    assert core.choose_path({SERVICE: [1, 60, 1], BACKEND: [seconds] * 3}) is path


def test_reports():
    times = {SERVICE: [0.3, 0.4, 0.5], BACKEND: [0.1]}
    assert core.describe_verdict(times, "NCCL") == (
        "step time with gradsum 400.0 ms (quartiles 350.0 to 450.0, 3 steps), with NCCL 100.0 ms "
        "(1 step). Continuing with NCCL, which is not encrypted."
    )
    assert core.describe_verdict(times | {BACKEND: [0.42]}, "Gloo").endswith(
        "within the spread. Continuing with gradsum; the steps with Gloo were not encrypted."
    )
    assert core.describe_times(times | {BACKEND: []}, "Gloo").endswith("with Gloo unknown")


def test_the_verdict_names_the_mixture_only_if_the_backend_wins_both_kinds():
    loses, wins = {SERVICE: [0.3], BACKEND: [0.1]}, {SERVICE: [0.1], BACKEND: [0.3]}
    assert "With --compare instead" in core.describe_verdict(loses, "NCCL", is_mixed=True)
    assert "--compare" not in core.describe_verdict(loses, "NCCL")
    assert "--compare" not in core.describe_verdict(wins, "NCCL", is_mixed=True)
