"""``gradsum run --verify`` on two machines of CPUs: its line, and how a mismatch ends the job."""

import re

import pytest

from tests.support.cluster import Cluster

SCRIPT = """
import os, sys, threading, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from gradsum.worker.data_parallel.sharded import channel

dist.init_process_group("gloo")
rank, steps, is_wrong = dist.get_rank(), int(sys.argv[1]), sys.argv[2] == "wrong"
print("started", flush=True)
if is_wrong and rank == 1:
    add = channel.add_pieces
    channel.add_pieces = lambda batch, dtype, factors, divisor: add(batch, dtype, factors, 4)
if sys.argv[2] in ("late", "broken") and rank == 1:
    from gradsum.worker.data_parallel.backend.verify.samples import Samples

    def compare_if_ready(samples):
        if sys.argv[2] == "broken" and not threading.main_thread().is_alive():
            raise RuntimeError("Gloo has lost its connection")

    Samples.compare_if_ready = compare_if_ready
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear(256, 256), mesh=dist.init_device_mesh("cpu", (2,)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
try:
    for step in range(steps):
        optimizer.zero_grad()
        model(torch.randn(4, 256) + rank).square().mean().backward()
        optimizer.step()
except Exception:  # this must not hide a wrong result
    pass
"""


def run(folder, *arguments):
    (folder / "train.py").write_text(SCRIPT)
    with Cluster(folder) as job:
        flags = "--verify --max-restarts 1"
        job.launch_all("gradsum", ["train.py", *arguments], flags=flags)
        job.wait()
    return job


def test_a_right_job_gets_one_line_and_the_summary_repeats_it(tmp_path):
    job = run(tmp_path, "9", "right")
    assert job.exit_codes == [0, 0], job.tail
    (line,) = re.findall(r"gradsum --verify: (.*)", job.log)
    assert "12 calls in 6 steps against the general path on 2 ranks" in line
    assert "(6 all-gathers, 6 reduce-scatters;" in line and line.endswith("were encrypted.")
    assert f"gradsum run: verify: {line}\n" in job.logs[0]


@pytest.mark.parametrize("steps", ["1000", pytest.param("1", marks=pytest.mark.long)])
def test_a_mismatch_ends_the_job_without_a_restart(tmp_path, steps):
    job = run(tmp_path, steps, "wrong")
    call = "reduce_scatter of 32896 x float32 per rank with"
    assert f"--verify has found a wrong result: on rank 1, the {call}" in job.logs[1], job.tail
    assert job.exit_codes[1] == 1 and job.logs[1].count("started\n") == 1, job.tail
    assert "GRADSUM_STRICT" not in job.log and "all were right" not in job.log, job.tail
    assert job.exit_codes[0] == 1 and job.logs[0].count("started\n") == 1, job.tail


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "cause"), [("late", "has waited 8 s for its samples"), ("broken", "Gloo has lost")]
)
def test_a_check_that_cannot_finish_at_exit_fails_the_job(tmp_path, fault, cause):
    (tmp_path / "gradsum.toml").write_text("stall_timeout = 8\nstall_warning = 4\n")
    job = run(tmp_path, "1", fault)
    assert job.exit_codes == [1, 1], job.tail
    assert re.search(f"--verify could not finish: .*{cause}", job.logs[1]), job.tail
    assert "gradsum run: verify: no verdict, since" in job.logs[1], job.tail
    assert "--verify could not finish: see the output" in job.logs[1], job.tail
    assert job.log.count("started\n") == 2 and "wrong result" not in job.log, job.tail
    assert "all were right" not in job.log, job.tail
