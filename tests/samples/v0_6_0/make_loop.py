"""Writes ``loop/``, which stays as release 0.6.0 wrote it:

PYTHONPATH=CHECKOUT_OF_0_6_0/src:$PWD python -m tests.samples.v0_6_0.make_loop

The job loses its service in the validation of its eighth step, after two regular saves.
"""

import shutil
import sys
import tempfile
from pathlib import Path

import torch

import gradsum
import gradsum.torch
from tests.promises.models import make_mlp, make_sgd
from tests.samples.v0_5_0.make import DATA, LOST_STEP, lose_service
from tests.support.daemons import Daemons

FOLDER = Path(__file__).with_name("loop")


def build_state(seed):
    model = make_mlp(seed)
    return gradsum.State(model=model, optimizer=make_sgd(model), validated=[])


def train_loop(directory, seed, steps=10):
    """Return the first step, and the State at the end."""
    state = build_state(seed)
    state.autosave(directory, every=3)
    first = state.step
    for step in state.steps(steps):
        state.optimizer.zero_grad()
        state.model(DATA).square().mean().backward()
        state.optimizer.step()
        if step == LOST_STEP:
            lose_service(step)
            gradsum.push_pull(torch.ones(1), name="score")
            state.validated.append(step)
    return first, state


def run_until_lost(folder):
    daemons = Daemons(folder, GRADSUM_LEASE="3", GRADSUM_REQUEST_TIMEOUT="4").start(1, 1)
    try:
        pids = " ".join(str(process.pid) for process in daemons.all)
        words = ["launch", "--coordinator", daemons.address, "--nproc-per-node=1", "--"]
        script = [sys.executable, "-m", "tests.samples.v0_6_0.make_loop", "worker"]
        launcher = daemons.gradsum(*words, *script, SERVICE_PIDS=pids)
        assert launcher.wait(150), launcher.err
        print(launcher.err)
    finally:
        daemons.kill()


if __name__ == "__main__" and sys.argv[1:]:
    gradsum.torch.init_node_group("gloo")
    train_loop("autosave", seed=0)
elif __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        run_until_lost(Path(folder))
        shutil.copytree(Path(folder, "autosave"), FOLDER)
