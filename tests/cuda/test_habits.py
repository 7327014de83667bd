"""A script that manages its device and its groups carelessly has torchrun's results."""

import pytest

from tests.cuda import jobs

CASES = jobs.list_cases("habits")

pytestmark = [
    pytest.mark.long,
    pytest.mark.fresh,  # the contexts of imports and the exit are under test too
]


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    return jobs.run_both(tmp_path_factory.mktemp("habits"), CASES, backend=None)


@pytest.mark.parametrize("case", CASES)
def test_a_habit_has_the_values_and_contexts_of_torchrun(both, case):
    stock, ours = both
    jobs.assert_same_values(stock, ours, case)
    assert ours.read(case, "new_contexts") == stock.read(case, "new_contexts")
    assert jobs.measure_nccl_share(stock, ours, case) < 0.2


def test_the_script_exits_without_destroying_its_group(both):
    for job in both:
        jobs.assert_success(job)
