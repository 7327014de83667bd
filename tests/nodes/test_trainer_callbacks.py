"""The elastic Trainer's callbacks on nodes of several ranks, while the leader changes."""

import os

import pytest

from tests.e2e.nodes import LIMIT, run_nodes
from tests.nodes.trainers import require_equal, run_trainers
from tests.support import ROOT

BY_STEPS = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 4}
SITE = os.pathsep.join(map(str, [ROOT / "tests/device/site", ROOT, ROOT / "src"]))


def list_events(job, event):
    return [(record["step"], record["rank"]) for record in job.read(event=event)]


def test_a_tracker_calls_collectives_and_reports_once_although_the_leader_dies(tmp_path):
    (tmp_path / "kill step 5").touch()
    (tmp_path / "full 0 checkpoint-2").touch()
    arguments = BY_STEPS | {"max_steps": 12, "save_steps": 2}
    with run_trainers(tmp_path, "tracker older", 2, 2, **arguments) as run:
        ends, job = run.finish(failures=1), run.job
    assert {end["rank"]: end["should_save"] for end in ends} == {2: True, 3: False}
    assert list_events(job, "tracked") == [(3, 0), (6, 2), (9, 2), (12, 2)]
    assert list_events(job, "uploaded") == [(2, 2), (4, 0), (6, 2), (8, 2), (10, 2), (12, 2)]
    predicted = [(record["step"], record["rows"]) for record in job.read(event="predicted")]
    assert predicted == [(4, 8), (8, 8), (12, 8)]
    assert (tmp_path / "early/model.safetensors").exists()
    assert job.launchers[1].err.count("Tracker.on_log raised TypeError") == 1
    assert job.launchers[1].err.count("node 1 has other libraries than node 0: peft 0.21.0") == 1


@pytest.mark.long
@pytest.mark.parametrize("fsdp", [False, True])
def test_a_tracker_that_moves_with_the_leader_changes_no_result(tmp_path, fsdp):
    (faults := tmp_path / "faults").touch()
    env = {"PYTHONPATH": SITE, "SIM_FAULTS": str(faults)} if fsdp else {}
    arguments = BY_STEPS | {"max_steps": 20, "fsdp": fsdp or None, "eval_on_start": True}
    words = "tracker nccl" if fsdp else "tracker"
    with run_trainers(tmp_path, words, 2, 2, env, **arguments) as run:
        run.train_to(3)
        run.drain(0)
        run.train_until(1)
        run.train_to(max(9, run.step))
        run.join()
        run.train_until(2)
        ends, job = run.finish(), run.job
    assert sorted(end["should_save"] for end in ends) == [False, False, False, True]
    assert [step for step, _ in list_events(job, "tracked")] == [3, 6, 9, 12, 15, 18]
    assert [step for step, _ in list_events(job, "uploaded")] == [4, 8, 12, 16, 20]
    assert not [each for each in job.launchers if "accelerator.backward()" in each.err]
    stock = run.train_stock(4, PYTHONPATH=str(ROOT / "src"))
    assert ends[0]["weights"] == pytest.approx(stock["weights"], abs=1e-5)


@pytest.mark.long
def test_a_leader_that_uploads_for_long_is_not_evicted(tmp_path):
    env = {"GRADSUM_EVICT_AFTER": "4"}
    with run_trainers(tmp_path, "tracker slow", 2, 1, env, max_steps=4, **BY_STEPS) as run:
        assert len(run.finish()) == 2
    assert list_events(run.job, "uploaded") == [(4, 0)]


@pytest.mark.long
@pytest.mark.parametrize("reentrant", [False, True])
def test_jit_checkpoints_leave_sigterm_to_the_job(tmp_path, reentrant):
    arguments = {"enable_jit_checkpoint": True, "max_steps": 12, "gradient_checkpointing": True}
    arguments["gradient_checkpointing_kwargs"] = {"use_reentrant": reentrant}
    with run_trainers(tmp_path, "", 2, **arguments) as run:
        run.job.wait_for(event="ready", rank=1)
        run.drain(1)  # before the first step
        run.train_until(1)
        ends = run.finish()
    assert [end["step"] for end in ends] == [12]
    require_equal(ends, run.train_stock(2))


def test_a_backward_pass_of_one_rank_without_the_accelerator_ends_the_whole_job(tmp_path):
    with run_nodes(tmp_path, [ROOT / "tests/nodes/strict_worker.py", "trainer"], 2, 1) as job:
        for launcher in job.launchers:
            assert launcher.wait(LIMIT) == 1, job.describe()
            assert "step 3 has gradients that did not come through" in launcher.err, job.describe()
        assert len(job.read(event="start")) == 2, job.describe()
    assert not list(tmp_path.glob("run/checkpoint-*"))  # the survivors must not save this state
