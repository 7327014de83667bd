"""Runs jobs of survivor_worker.py and survivor_trainer_worker.py, whose nodes have own disks."""

import json
import os
import signal
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import torch

from tests.e2e.nodes import LIMIT, NodeJob
from tests.nodes.trainers import OFFLINE
from tests.support.launch import run
from tests.support.polling import until

WORKER = Path(__file__).with_name("survivor_worker.py")
TRAINER = Path(__file__).with_name("survivor_trainer_worker.py")
EVALUATING = {"eval_strategy": "steps", "eval_steps": 3}


@contextmanager
def run_job(folder, words, size, disks, least=1, first=None, worker=WORKER, **env):
    """Start a node on each of ``disks``. ``first`` are further variables of node 0."""
    job = NodeJob(folder, [worker, *words.split(maxsplit=1)], len(disks), size, **env)
    (folder / "records.jsonl").write_text("")
    try:
        job.start(len(disks) * size, 1, None, f"--min-workers={least * size}")
        for node, disk in enumerate(disks):
            own = {} if node else first or {}
            job.launch(f"--nnodes={len(disks)}", f"--node-rank={node}", DISK=disk, **own)
        yield job
    finally:
        job.kill()
        for pid in job.find_pids():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def kill_victim(job):
    until(lambda: len(job.read(event="stopped")) == job.size, LIMIT, job.describe)
    for record in job.read(event="stopped"):
        with suppress(ProcessLookupError):  # its launcher was faster
            os.kill(record["pid"], signal.SIGKILL)


def list_disk(path):
    return sorted(each.name for each in path.glob("*") if each.is_dir())


def run_trainers(folder, call, disks, trouble="", size=1, least=1, arguments=None, **env):
    words, first = f"{call} {json.dumps(arguments or {})}", {"TROUBLE": trouble}
    env |= OFFLINE | {"GRADSUM_REQUEST_TIMEOUT": "4"}
    return run_job(folder, words, size, disks, least, first, TRAINER, **env)


def require_stock_weights(folder, file, workers):
    from safetensors.torch import load_file

    env = OFFLINE | {"STOCK": str(workers), "NODE_RECORDS": str(folder / "stock.jsonl")}
    command = [sys.executable, str(TRAINER), "save_model", "{}"]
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
