"""Where releases differ, a program gets the newest result and a warning, or the chosen result."""

from __future__ import annotations

import pytest

from tests.promises.results import run_programs

BEHAVIORS = (None, "0.2", "0.3", "0.4")
RESULTS = {  # of rank 1: in 0.3.0, in 0.4.0, and a part of the warning
    "resume_with_more_steps": (8, 4, "overwritten state.args['steps'] (8, now 4)"),
    "refuse_other_config": (True, False, "overwritten state.config['dataset']"),
    "arguments_with_own_shard": ([1, 1], [0, 0], "overwritten state.args['shard'] (1, now 0)"),
    "centroids_from_own_data": ([4.875, 5.125], [3.0, 3.25], "overwritten state.centroids"),
    "horovod_elastic": ([1, 0, 3], [0, 0, 3], "overwritten state.config['rank'] (1, now 0)"),
    "cosine_schedule": ([12, 0.0], [12, 0.1], "the script divides it"),
    "one_cycle_schedule": ([12, 0.003457], "too many steps", "the script divides it"),
    "mean_before_the_loop": (15.5, 31.0, "has yielded the whole dataset"),
}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    names = [f"{name}-{behavior}" for name in RESULTS for behavior in BEHAVIORS]
    return run_programs("tests.promises.ambiguous", names, tmp_path_factory.mktemp("programs"))


@pytest.mark.parametrize("behavior", BEHAVIORS)
@pytest.mark.parametrize("name", RESULTS)
def test_a_program_has_the_result_of_the_chosen_release(name, behavior, results):
    earlier, newest, text = RESULTS[name]
    result, warnings = results[f"{name}-{behavior}"][1]
    assert result == (earlier if behavior in ("0.2", "0.3") else newest)
    assert [text in warning for warning in warnings] == ([] if behavior else [True]), warnings
    assert all("GRADSUM_BEHAVIOR=0.4 keeps" in warning for warning in warnings)
