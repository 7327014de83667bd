"""With ``strict``, a probably wrong result fails every launcher, and none restarts its workers."""

import sys
from pathlib import Path

import pytest

from gradsum.errors import StrictError
from gradsum.proto.transport.ports import find_lasting_port
from tests.e2e.nodes import LIMIT, NodeJob, run_nodes
from tests.support.launch import launch
from tests.support.processes import Processes
from tests.support.unmodified import PATH

WORKER = Path(__file__).with_name("strict_worker.py")
UNMODIFIED = """
import os, torch, torch.distributed as dist
dist.init_process_group("gloo")
open(f"start-{os.getpid()}", "w").close()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
is_wrong = dist.get_rank() == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
optimizer = torch.optim.SGD(model.parameters(), lr=0.1 + is_wrong)
for step in range(8):
    model(torch.ones(8)).sum().backward()
    optimizer.step()
dist.destroy_process_group()
"""


@pytest.mark.parametrize(
    ("mistake", "size", "text"),
    [
        ("hook", 2, "planted"),
        ("data", 1, "train on the same data"),
    ],
)
def test_an_elastic_job_ends_on_all_nodes(tmp_path, mistake, size, text):
    options = ["--strict", "--drift", "warn"]
    with run_nodes(tmp_path, [WORKER, mistake], 2, size, options=options) as job:
        for launcher in job.launchers:
            assert launcher.wait(LIMIT) == 1, job.describe()
            assert StrictError.PREFIX in launcher.err and text in launcher.err, job.describe()
        assert len(job.read(event="start")) == 2 * size, job.describe()
    assert not list(tmp_path.glob("run/checkpoint-*"))  # the survivors must not save this state


def test_failover_does_not_start_the_job_again(tmp_path):
    job = NodeJob(tmp_path, [WORKER, "hook"], 2, 1, GRADSUM_STRICT="1")
    listed = ",".join(f"127.0.0.1:{find_lasting_port()}" for _ in range(2))
    words = f"launch --serve --job=j --failover {listed} --nnodes=2 --min-workers=1".split()
    try:
        for rank in range(2):
            command = f"--node-rank={rank}", "--max-restarts=3", "--", sys.executable, *job.script
            job.launchers.append(job.gradsum(*words, *command))
        for launcher in job.launchers:
            assert launcher.wait(LIMIT) == 1 and "planted" in launcher.err, launcher.tail
    finally:
        job.kill()
    assert len(job.read(event="start")) == 2


def test_a_node_that_has_not_entered_fails_alone(tmp_path):
    with run_nodes(tmp_path, [WORKER, "none"], 1, 1, places=2, GRADSUM_STRICT="1") as job:
        job.wait_for(step=1)
        assert job.launch("--join", WARNS_BEFORE_ENTERING="1").wait(LIMIT) == 1, job.describe()
        (tmp_path / "stop").touch()
        assert job.launchers[0].wait(LIMIT) == 0, job.describe()


@pytest.mark.parametrize(
    ("mistake", "drift", "text"),
    [
        ("drift", "error", "replicas have drifted apart"),  # found while the ranks exit
        ("unwrapped", "warn", "were not summed"),  # at exit
    ],
)
def test_a_script_cannot_swallow_the_error(mistake, drift, text):
    done = launch(2, str(WORKER), mistake, servers=1, GRADSUM_STRICT="1", GRADSUM_DRIFT=drift)
    assert done.returncode == 1, done.stderr
    assert StrictError.PREFIX in done.stderr and text in done.stderr, done.stderr


def test_replicas_may_differ_with_drift_off():
    done = launch(2, str(WORKER), "drift", servers=1, GRADSUM_STRICT="1", GRADSUM_DRIFT="off")
    assert done.returncode == 0, done.stderr


def test_gradsum_run_does_not_restart_an_unmodified_script(tmp_path):
    processes = Processes(tmp_path, PYTHONPATH=PATH, GRADSUM_STRICT="1", OMP_NUM_THREADS="1")
    words = "run --standalone --nproc-per-node 2 --max-restarts 2 --no-python"
    try:
        code, _, err = processes.gradsum(*words.split(), sys.executable, "-c", UNMODIFIED).finish()
    finally:
        processes.close()
    assert code == 1 and f"{StrictError.PREFIX}replicas have drifted apart" in err, err
    assert len(list(tmp_path.glob("start-*"))) == 2, err
