"""The nodes that survive an elastic Trainer's job keep its checkpoint and its final model."""

import socket

import pytest

from tests.e2e.nodes import LIMIT
from tests.nodes.survivors import EVALUATING, check_survivor, kill_victim, list_disk, run_trainers

LONG = pytest.mark.long


@pytest.mark.parametrize(
    ("moment", "size"), [("step 6", 1), pytest.param("evaluation 6", 2, marks=LONG)]
)
def test_a_survivor_saves_and_uploads_without_the_coordinator(tmp_path, moment, size):
    check_survivor(tmp_path, moment, size, EVALUATING)


def test_a_full_disk_and_a_lost_final_save_cost_nothing(tmp_path):
    with run_trainers(tmp_path, "save_model", "ab", "full") as job:
        assert [each.wait(LIMIT) for each in job.launchers] == [0, 0], job.describe()
        saves = [(r["at"], r["disk"], r["whole"]) for r in job.read(event="saved")]
        assert saves == [(4, "b", True), (8, "b", True), (10, "b", True)]
        place = f"the model is in {tmp_path / 'a'} on {socket.gethostname()} (node 0"
        assert all(place in each.err for each in job.launchers), job.describe()
    with run_trainers(tmp_path, "save_model", "bbb", "export", least=3) as job:
        kill_victim(job)
        assert [each.wait(LIMIT) for each in job.launchers[1:]] == [0, 0], job.describe()
    assert list_disk(tmp_path / "b") == ["checkpoint-10", "checkpoint-4", "checkpoint-8"]
    weights = [(tmp_path / disk / "model.safetensors").read_bytes() for disk in "ab"]
    assert weights[0] == weights[1]


@LONG
def test_a_full_disk_stops_no_rank_that_waits_for_the_best_checkpoint(tmp_path):
    best = {"eval_strategy": "steps", "eval_steps": 4, "load_best_model_at_end": True}
    with run_trainers(tmp_path, "save_model", "ab", "full", 2, arguments=best) as job:
        assert [each.wait(LIMIT) for each in job.launchers] == [0, 0], job.describe()
        assert [record["disk"] for record in job.read(event="saved")] == ["b"] * 3


@LONG
def test_the_next_node_saves_when_the_last_checkpoint_has_gone_with_its_disk(tmp_path):
    arguments = {"max_steps": 199, "save_steps": 100}
    with run_trainers(tmp_path, "save_model", "ab", "step 100", arguments=arguments) as job:
        kill_victim(job)
        assert job.launchers[1].wait(LIMIT) == 0, job.describe()
        first, second, last = (record["at"] for record in job.read(event="saved"))
        assert first == 100 < second < last == 199


@LONG
def test_without_survivor_saves_a_job_resumes_its_regular_checkpoint(tmp_path):
    off = {"least": 2, "GRADSUM_SURVIVOR_SAVES": "0"}
    with run_trainers(tmp_path, "save_model", "ab", "step 6", **off) as job:
        kill_victim(job)
        assert job.launchers[1].wait(LIMIT), job.describe()
    assert [list_disk(tmp_path / disk) for disk in "ab"] == [["checkpoint-4"], []]
