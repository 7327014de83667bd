"""SIGTERM makes a job of fixed size with ``autosave`` save, between two optimizer steps."""

import os
import signal
import sys

import pytest

from tests.support.processes import Processes

SCRIPT = """
import os, time
import torch
import gradsum

gradsum.init()
model = torch.nn.Linear(2, 2)
optimizer = gradsum.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.01), model.named_parameters()
)
state = gradsum.State(model=model, optimizer=optimizer)
state.autosave("saved", every=10**6)
for step in state.steps(10**6):
    if "RESUMES" in os.environ:
        print("resumed", step, flush=True)
        break
    if step % 3 == 2:
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    if gradsum.rank() == 1:
        print(os.getpid(), step + 1, flush=True)
    time.sleep(0.02)
"""


@pytest.mark.parametrize("target", ["launcher", pytest.param("worker", marks=pytest.mark.long)])
def test_a_job_of_fixed_size_saves_its_last_step(tmp_path, target):
    (tmp_path / "train.py").write_text(SCRIPT)
    words = "launch", "--standalone", "--nproc-per-node=2", "--", sys.executable, "train.py"
    processes = Processes(tmp_path)
    try:
        launcher = processes.gradsum(*words)
        for _ in range(4):
            pid = int(launcher.stdout.readline().split()[1])
        os.kill(pid if target == "worker" else launcher.pid, signal.SIGTERM)
        code, out, err = launcher.finish()
        last = int(out.split()[-1])
        assert code == 143 and last % 3 == 0, err
        assert "killing" not in err and "could save" not in err
        assert f"resumed {last}\n" in processes.gradsum(*words, RESUMES="1").finish()[1]
    finally:
        processes.close()
