"""The elastic Trainer resumes on nodes that each have a disk of their own."""

import os
import shutil

import pytest

from tests.e2e.nodes import LIMIT, NodeJob
from tests.nodes import survivors
from tests.nodes.trainers import OFFLINE, Trainers, require_equal, run_trainers

ARGUMENTS = {
    "eval_strategy": "steps",
    "save_strategy": "steps",
    "eval_steps": 4,
    "save_steps": 4,
    "load_best_model_at_end": True,
    "greater_is_better": True,  # so the first checkpoint stays the best
    "restore_callback_states_from_checkpoint": True,
}


@pytest.mark.parametrize(
    ("size", "arguments"),
    [
        (1, {}),
        pytest.param(2, {"max_steps": 40, "save_on_each_node": True}, marks=pytest.mark.long),
    ],
)
def test_one_disk_gives_all_nodes_the_step_the_size_and_the_best_model(tmp_path, size, arguments):
    with run_trainers(tmp_path, "early", 1, size, places=3, **ARGUMENTS | arguments) as run:
        whole, script = run.finish()[0], run.job.script
    assert whole["step"] == 28, "early stopping has ended it"
    for step in range(16, 29, 4):
        shutil.rmtree(tmp_path / f"run/checkpoint-{step}")
    os.truncate(tmp_path / "run/checkpoint-12/optimizer.pt", 1000)
    for name in "job", "damaged", "new":
        (tmp_path / name).mkdir()
    shutil.copytree(tmp_path / "run/checkpoint-12", tmp_path / "damaged/run/checkpoint-12")
    job = NodeJob(tmp_path / "job", script, 2, size, **OFFLINE)
    try:
        job.start(2 * size, 1, None, "--min-workers", str(size))
        for node, disk in enumerate([tmp_path / "damaged", tmp_path]):
            job.launch("--nnodes", "2", "--node-rank", str(node), DIRECTORY=str(disk))
        run = Trainers(job, tmp_path / "job", OFFLINE)
        run.train_to(12)
        run.drain(0)
        run.train_until(1)
        run.join(DIRECTORY=str(tmp_path / "new"))
        run.train_until(2)
        ends = run.finish()
    finally:
        job.kill()
    assert job.read(event="step")[0]["step"] == 8 and len(ends) == 2 * size
    require_equal(ends, whole, keys="step eval_loss grad_norm learning_rate")
    damaged, holder, new = (launcher.err for launcher in job.launchers)
    assert "damaged): starting from run/checkpoint-8 of node 1" in damaged
    assert "checkpoint-12 is incomplete (optimizer.pt is truncated or damaged)" in holder
    for text in "step 0", "does not exist anymore", "no remaining node":
        assert text not in damaged + holder + new


@pytest.mark.parametrize("size", [1, pytest.param(2, marks=pytest.mark.long)])
def test_the_best_model_outlives_the_disk_of_the_leader(tmp_path, size):
    arguments = ARGUMENTS | {"eval_steps": 2, "save_steps": 2, "max_steps": 8}
    with survivors.run_trainers(tmp_path, "save_model", "abb", "step 5", size, 1, arguments) as job:
        job.wait_for(event="stopped")
        assert survivors.list_disk(tmp_path / "b") == ["checkpoint-2"]
        best = (tmp_path / "a/checkpoint-2/model.safetensors").read_bytes()
        survivors.kill_victim(job)
        assert [each.wait(LIMIT) for each in job.launchers[1:]] == [0, 0], job.describe()
    assert (tmp_path / "b/model.safetensors").read_bytes() == best
