"""A State with unusual parts starts from rank 0, resumes, and trains like one process."""

import pytest
import torch

from tests.e2e import state_programs
from tests.promises.models import compute_mean_loss, flatten, make_batch, make_mlp, make_sgd, train
from tests.promises.results import assert_close, run_programs

PROGRAMS = (
    "plain_values",
    "tied_and_normalized_model",
    "tensor_that_becomes_a_numpy_number",
    "probe_on_the_leader",
    "part_that_sums",
    "autosaved_part_that_sums",
    "horovod_state_with_history",
)


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return run_programs(state_programs.__name__, PROGRAMS, tmp_path_factory.mktemp("programs"))


@pytest.fixture(scope="module")
def weights():
    model = make_mlp()
    train(model, make_sgd(model), range(4), compute_mean_loss)
    return flatten(model)


def test_all_ranks_start_from_the_plain_values_of_the_first(results):
    values = state_programs.make_plain_values(0)
    expected = [values, values["history"], values["temperature"], ["a", "b"], [0.0, 1.0, 2.0]]
    assert_close([expected] * 2, results["plain_values"])


def test_tied_frozen_and_normalized_weights_train_like_one_process(results):
    def compute_loss(model, step):
        """Call the model once, since each call advances the spectral norm."""
        inputs, targets = map(torch.cat, zip(make_batch(step, 0), make_batch(step, 1), strict=True))
        return torch.nn.functional.mse_loss(model(inputs), targets)

    model = state_programs.Tagger(0)
    train(model, make_sgd(model), range(3), compute_loss)
    assert_close([[model.state_dict(), True]] * 2, results["tied_and_normalized_model"])


def test_a_numpy_number_resumes_into_a_tensor(results, weights):
    assert_close([[6.0, 4.0, weights]] * 2, results["tensor_that_becomes_a_numpy_number"])


def test_nodes_keep_their_own_values_although_only_the_leader_trains_a_part(results, weights):
    assert_close([[4, weights], [8, weights]], results["probe_on_the_leader"])


@pytest.mark.parametrize("name", ["part_that_sums", "autosaved_part_that_sums"])
def test_the_state_dict_of_a_part_may_call_a_collective(name, results, weights):
    assert_close([[4 * (4 + 5), weights]] * 2, results[name])


def test_horovods_state_rolls_back_lists_and_dicts(results):
    assert results["horovod_state_with_history"] == [[[0, 10, 11], {"step": 1}, 0]] * 2
