"""DDP has torchrun's values where it divides last, and where only one rank has a hook."""

import pytest

from tests.cuda import jobs

HOOKS = jobs.list_cases("hooks")
CASES = ["training.ddp", "training.ddp_join", *jobs.list_cases("division"), *HOOKS]


def check_cases(folder, cases, **shape):
    stock, ours = jobs.run_both(folder, cases, **shape)
    for case in cases:
        jobs.assert_same_values(stock, ours, case)
    jobs.assert_success(ours)


def test_three_machines(tmp_path):
    check_cases(tmp_path, CASES, machines=3, gpus=1)


@pytest.mark.long
def test_one_rank_has_a_hook_where_the_gpus_sum_first(tmp_path):
    cases = [case for case in HOOKS if case != "hooks.late_waiting_hook"]
    check_cases(tmp_path, cases, machines=2, gpus=2)
