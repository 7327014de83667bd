"""The nodes that survive an elastic Trainer's job keep its checkpoint and its final model."""

import json
import sys
from pathlib import Path

import pytest
import torch

from tests.e2e.nodes import LIMIT
from tests.nodes.test_survivors import kill_victim, list_disk, run_job
from tests.nodes.trainers import OFFLINE
from tests.support import ROOT
from tests.support.launch import run
from tests.support.polling import until

WORKER = Path(__file__).with_name("survivor_trainer_worker.py")
LONG = pytest.mark.long
EVALUATING = {"eval_strategy": "steps", "eval_steps": 3}


def run_trainers(folder, call, disks, trouble="", size=1, least=1, arguments=None, **env):
    words, first = f"{call} {json.dumps(arguments or {})}", {"TROUBLE": trouble}
    env |= OFFLINE | {"GRADSUM_REQUEST_TIMEOUT": "4"}
    return run_job(folder, words, size, disks, least, first, WORKER, **env)


def require_stock_weights(folder, file, workers):
    from safetensors.torch import load_file

    env = OFFLINE | {"STOCK": str(workers), "NODE_RECORDS": str(folder / "stock.jsonl")}
    command = [sys.executable, str(WORKER), "save_model", "{}"]
    env["PYTHONPATH"] = str(ROOT / "src")  # without a simulated device
    done = run(command, LIMIT, DISK=str(folder / "stock"), **env)
    assert done.returncode == 0, done.stderr
    expected = load_file(folder / "stock/model.safetensors")
    torch.testing.assert_close(load_file(folder / file), expected, rtol=0, atol=1e-5)


def check_survivor(folder, moment, size, arguments, **env):
    """Lose the first machine with the coordinator, resume, and lose it again in the upload."""
    options = {"size": size, "arguments": arguments, **env}
    with run_trainers(folder, "save_model", "ab", moment, **options) as job:
        until(lambda: len(job.read(event="stopped")) == size, LIMIT, job.describe)
        job.wait_for(step=5 + moment.startswith("step"), disk="b")
        job.coordinator.kill()
        kill_victim(job)
        assert job.launchers[1].wait(LIMIT) == 3, job.describe()
        assert list_disk(folder / "b") == ["checkpoint-6"], job.launchers[1].err
        saves = [(record["at"], record["disk"]) for record in job.read(event="saved")]
        assert saves == [(4, "a"), (6, "b")]
        generators = {record["generator"] for record in job.read(step=6, disk="b")}
    saved = torch.load(next((folder / "b/checkpoint-6").glob("rng*")), weights_only=False)
    assert not generators or int(saved["cpu"].sum()) in generators
    with run_trainers(folder, "push_to_hub", "cb", "upload", **options) as job:
        job.wait_for(event="stopped")
        job.coordinator.kill()
        job.launchers[0].terminate()
        assert job.launchers[1].wait(LIMIT) == 0, job.describe()
        assert min(record.get("step", 99) for record in job.read()) == 6
        assert job.read(event="end", disk="b")[0]["evaluated"] == [3, 6, 9, 10]
        assert "node 1 runs push_to_hub()" in job.launchers[1].err
    require_stock_weights(folder, "uploaded.safetensors", 2 * size)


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
