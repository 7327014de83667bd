"""A machine that joins an elastic Trainer keeps what its disk holds, and takes nothing from it."""

import json
import os
import shutil
import socket

import pytest

from tests.e2e.nodes import LIMIT, NodeJob
from tests.nodes.trainers import OFFLINE, WORKER, Trainers, require_equal, run_trainers
from tests.support import ROOT


def fill_disk(disk):
    """Write an experiment of another shape and size, and return its files."""
    for step in 400, 500:
        folder = disk / f"run/checkpoint-{step}"
        shutil.copytree(ROOT / "tests/samples/v0_4_0/trainer", folder)
        state = json.loads((folder / "trainer_state.json").read_text())
        state["stateful_callbacks"]["gradsum"] |= {"step": step, "workers": 64, "batch": [2, 2]}
        (folder / "trainer_state.json").write_text(json.dumps(state | {"global_step": step}))
    os.utime(shutil.copy(folder / "model.safetensors", disk / "run"), (1, 1))
    os.truncate(folder / "optimizer.pt", 100)
    (disk / "run/checkpoint-400/rng_state.pth").unlink()
    return read_files(disk / "run")


def read_files(folder):
    return {p.relative_to(folder): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


@pytest.mark.parametrize("size", [1, pytest.param(2, marks=pytest.mark.long)])
def test_a_joiner_that_comes_to_lead_keeps_another_experiment(tmp_path, size):
    files = fill_disk(disk := tmp_path / "stale")
    options = {"save_total_limit": 1, "save_on_each_node": size == 2, "places": 2}
    with run_trainers(tmp_path, "", 1, size, {"GRADSUM_STRICT": "1"}, **options) as run:
        run.train_to(2)
        run.join(DIRECTORY=str(disk))
        run.train_until(2)
        run.drain(0)
        run.train_until(1)
        ends = run.finish()
        require_equal(ends, run.train_stock(2 * size))
    assert read_files(disk / "run/_kept-1") == files
    assert [p.name for p in disk.glob("run/checkpoint-*")] == [f"checkpoint-{ends[0]['step']}"]
    first, joiner = (launcher.err for launcher in run.job.launchers)
    assert all(f"They are kept in {disk}/run/_kept-1" in err for err in (first, joiner))
    assert f"the model is in {disk}/run on {socket.gethostname()} (node 1, this one)" in joiner


def test_a_joiner_on_a_shared_disk_leaves_what_the_script_has_saved_by_itself(tmp_path):
    with run_trainers(tmp_path, "", 1, 1, places=2) as run:
        run.train_to(2)
        best = tmp_path / "run/checkpoint-best"
        files = read_files(shutil.copytree(ROOT / "tests/samples/v0_4_0/trainer", best))
        run.join()
        run.train_until(2)
        run.finish()
    assert read_files(best) == files and not list(tmp_path.glob("run/_kept-*"))


@pytest.mark.long
def test_strict_ends_a_job_that_has_begun_anew_without_the_machine_that_has_its_work(tmp_path):
    files = fill_disk(disk := tmp_path / "late")
    env = OFFLINE | {"GRADSUM_STRICT": "1"}
    job = NodeJob(tmp_path, [WORKER, "", '{"max_steps": 199}'], 2, 1, **env)
    try:
        job.start(2, 1, None, "--min-workers=1", "--start-timeout=60")
        job.launch("--nnodes=2", "--node-rank=1")
        (run := Trainers(job, tmp_path, env)).train_to(2)
        job.launch("--nnodes=2", "--node-rank=0", DIRECTORY=str(disk))
        job.wait_for(event="ready", rank=0)
        run.release(200)
        assert all(launcher.wait(LIMIT) for launcher in job.launchers), job.describe()
    finally:
        job.kill()
    assert "that machine has step 500" in job.launchers[1].err
    assert read_files(disk / "run") == files
