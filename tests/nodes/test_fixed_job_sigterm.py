"""SIGTERM makes a job of fixed size with ``autosave`` save, between two optimizer steps."""

import os
import signal
import sys

import psutil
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


CRASHING = """
import os, signal, sys, time
import torch
import gradsum

gradsum.init()
state = gradsum.State(model=torch.nn.Linear(2, 2))
state.autosave("saved", every=2)
for step in state.steps(2 if "finishes" in sys.argv else 10):
    if step == 2:
        signal.signal(signal.SIGTERM, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
        print("up", flush=True)
        time.sleep(600)
print("up", flush=True)
time.sleep(600)
"""


@pytest.mark.long
@pytest.mark.parametrize(("word", "expected"), [("crashes", 6), ("finishes", 143)])
def test_the_step_after_a_save_is_unsaved_work(tmp_path, word, expected):
    (tmp_path / "train.py").write_text(CRASHING)
    words = "launch", "--standalone", "--nproc-per-node=2", "--", sys.executable, "train.py", word
    processes = Processes(tmp_path)
    try:
        launcher = processes.gradsum(*words)
        for _ in range(2):
            assert "up" in launcher.stdout.readline()
        os.kill(launcher.pid, signal.SIGTERM)
        code, _, err = launcher.finish()
        assert code == expected and ("checkpoint is step 2" in err) == (expected == 6), err
    finally:
        processes.close()


LOADING = """
import multiprocessing
import sys
import time
import torch
import gradsum

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[1])
    gradsum.init()
    state = gradsum.State(model=torch.nn.Linear(2, 2))
    state.autosave("saved")
    batches = iter(torch.utils.data.DataLoader(range(10**6), num_workers=1))
    for step in state.steps(10**6):
        next(batches)
        gradsum.barrier()
        if step == 2:
            print("up", flush=True)
        time.sleep(0.2)
"""


@pytest.mark.long
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_loaders_outlast_a_signal_to_all_processes(tmp_path, method):
    (tmp_path / "train.py").write_text(LOADING)
    words = "launch", "--standalone", "--nproc-per-node=2", "--", sys.executable, "train.py"
    processes = Processes(tmp_path)
    try:
        launcher = processes.gradsum(*words, method)
        for _ in range(2):
            assert "up" in launcher.stdout.readline()
        root = psutil.Process(launcher.pid)
        for process in [root, *root.children(recursive=True)]:
            process.terminate()
        code, _, err = launcher.finish()
        assert code == 143 and "Traceback" not in err, err
        assert (tmp_path / "saved/.metadata").exists()
    finally:
        processes.close()
