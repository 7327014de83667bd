"""Elastic programs of release 0.4.0 give the results that it gave, which are in 0.4.0.json.

To run them with that release, name its ``src`` first in PYTHONPATH, and pass ``-o pythonpath=.``.
"""

import json
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.promises.results import list_differences, run_programs
from tests.promises.v0_4_0.elastic.jobs import Job, run_job
from tests.support import forks

FOLDER = Path(__file__).parent
RECORDED = json.loads((FOLDER / "0.4.0.json").read_text())
STATE_PROGRAMS = [
    "plain_values_at_the_start",
    "tied_and_normalized_model",
    "autosave_and_train_longer",
    "resume_from_each_ranks_file",
    "roll_back_in_the_loop",
    "schedule_from_the_loaders_length",
    "stream_with_autosave",
    "nan_guard_with_an_own_optimizer",
    "nan_guard_with_an_average_in_a_hook",
    "nan_guard_with_an_optimizer_that_clamps",
    "resume_into_own_variables",
    "resume_with_a_probe_on_the_leader",
]
LOOP_PROGRAMS = {
    "drained_leader": Job(min_workers=1),
    "preempted_with_a_handler": Job(min_workers=2, runs=2),
    "node_that_joins": Job(min_workers=1, joins=True),
    "leader_that_awaits_a_score": Job(
        min_workers=1, variables={"GRADSUM_EVICT_AFTER": "60", "GRADSUM_HEARTBEAT": "0.2"}
    ),
    "best_loss_as_a_tensor_and_a_numpy_number": Job(),
    "part_that_sums_over_its_node": Job(node_size=2),
    "autosave_of_a_part_that_sums": Job(node_size=2),
    "restart_after_a_crash": Job(runs=2),
}
TRAINER_PROGRAMS = {
    "early_stopping_with_two_datasets": Job(min_workers=1),
    "callback_that_evaluates": Job(node_size=2),
    "resume_and_extend": Job(),
    "trainer_with_a_drained_leader": Job(min_workers=1),
    "preempted_trainer": Job(min_workers=2, runs=2),
    "trainer_with_its_own_handler": Job(),
    "resume_without_some_files": Job(),
    "resume_the_last_without_generators": Job(),
    "file_on_each_node": Job(),
    "subclass_of_a_tracker": Job(node_size=2),
    "tracker_that_generates": Job(node_size=2),
    "best_model_in_an_own_format": Job(),
}


def assert_as_recorded(name, results):
    differences = list(list_differences(RECORDED[name], results, "result"))
    assert not differences, f"{name} differs from 0.4.0:\n" + "\n".join(differences)


@pytest.fixture(scope="module")
def state_results(tmp_path_factory):
    module = "tests.promises.v0_4_0.elastic.state_programs"
    return run_programs(module, STATE_PROGRAMS, tmp_path_factory.mktemp("state"))


@pytest.mark.parametrize("name", STATE_PROGRAMS)
def test_a_program_with_a_state(name, state_results):
    assert_as_recorded(name, state_results[name])


@pytest.mark.parametrize("name", LOOP_PROGRAMS)
def test_a_job_with_its_own_loop(name, tmp_path):
    script = FOLDER / "loop_programs.py"
    assert_as_recorded(name, run_job(script, name, LOOP_PROGRAMS[name], tmp_path))


@pytest.mark.skipif(not find_spec("transformers"), reason="needs transformers")
@pytest.mark.parametrize("name", TRAINER_PROGRAMS)
def test_a_job_with_the_trainer(name, tmp_path):
    script = FOLDER / "trainer_programs.py"
    assert_as_recorded(
        name, run_job(script, name, TRAINER_PROGRAMS[name], tmp_path, **forks.WITH_TRAINER)
    )
