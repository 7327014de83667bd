"""FSDP2 on nodes equals one process in unusual loops, and a node can create its group again."""

import pytest

from tests.e2e import node_programs
from tests.promises.models import compute_mean_loss, flatten, make_blocks
from tests.promises.results import assert_close, run_programs

LOOPS = {
    "two_views": node_programs.train_with_two_views,
    "recomputation": node_programs.train_with_recomputation,
}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("programs")
    return run_programs(node_programs.__name__, [*LOOPS, "second_node_group"], folder)


@pytest.mark.parametrize("name", LOOPS)
def test_shards_have_the_weights_of_one_process(name, results):
    model = make_blocks()
    LOOPS[name](model, compute_mean_loss)
    assert_close([flatten(model)] * 2, results[name])


def test_a_node_destroys_its_group_and_creates_it_again(results):
    assert results["second_node_group"] == [[21, 41]] * 2
