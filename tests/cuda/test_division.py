"""DDP has torchrun's values on three machines, where it divides last."""

from tests.cuda import jobs

CASES = ["training.ddp", "training.ddp_join", *jobs.list_cases("division")]


def test_three_machines(tmp_path):
    stock, ours = jobs.run_both(tmp_path, CASES, machines=3, gpus=1)
    for case in CASES:
        jobs.assert_same_values(stock, ours, case)
    jobs.assert_success(ours)
