"""``gradsum run --verify`` on two machines of CPUs: its line, and how a mismatch ends the job."""

import re

import pytest

from tests.support.cluster import Cluster

SCRIPT = """
import os, sys, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from gradsum.worker.data_parallel.sharded import channel

dist.init_process_group("gloo")
rank, steps, is_wrong = dist.get_rank(), int(sys.argv[1]), sys.argv[2] == "wrong"
print("started", flush=True)
if is_wrong and rank == 1:
    add = channel.add_pieces
    channel.add_pieces = lambda batch, dtype, factors, divisor: add(batch, dtype, factors, 4)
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
        flags = "--verify --collectives all --max-restarts 1"
        job.launch_all("gradsum", ["train.py", *arguments], flags=flags)
        job.wait()
    return job


def test_a_right_job_gets_one_line_and_the_summary_repeats_it(tmp_path):
    job = run(tmp_path, "9", "right")
    assert job.exit_codes == [0, 0], job.tail
    (line,) = re.findall(r"gradsum --verify: (.*)", job.log)
    assert "12 calls in 6 steps against Gloo on 2 ranks (6 all-gathers, 6 reduce-scatters;" in line
    assert f"gradsum run: verify: {line}\n" in job.logs[0]


@pytest.mark.parametrize("steps", ["1000", pytest.param("1", marks=pytest.mark.long)])
def test_a_mismatch_ends_the_job_without_a_restart(tmp_path, steps):
    job = run(tmp_path, steps, "wrong")
    call = "reduce_scatter of 32896 x float32 per rank with"
    assert f"--verify has found a wrong result: on rank 1, the {call}" in job.logs[1], job.tail
    assert job.exit_codes[1] == 1 and job.logs[1].count("started\n") == 1, job.tail
    assert "GRADSUM_STRICT" not in job.log and "all were right" not in job.log, job.tail
    assert job.exit_codes[0] == 1 and job.logs[0].count("started\n") == 1, job.tail
