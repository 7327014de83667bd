"""Writes the saves of survivors in this folder. They stay as release 0.5.0 wrote them:

PYTHONPATH=CHECKOUT_OF_0_5_0/src:$PWD python -m tests.samples.v0_5_0.make

The server and the coordinator of each job are killed in its eighth step, after two regular saves.
"""

import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from torch import nn
from torch.utils.data import DataLoader

import gradsum
import gradsum.torch
from tests.promises.models import make_mlp, make_sgd, make_values
from tests.support.daemons import Daemons

FOLDER = Path(__file__).parent
DATA = make_values(0, 20, 3)
LOST_STEP = 7


def lose_service(step):
    if step == LOST_STEP and "SERVICE_PIDS" in os.environ:
        for pid in os.environ["SERVICE_PIDS"].split():
            os.kill(int(pid), signal.SIGKILL)


def train_loop(directory, seed):
    """Train for two epochs of five steps, and return the first step and the model."""
    model = gradsum.torch.attach(nn.parallel.DistributedDataParallel(make_mlp(seed)))
    loader = DataLoader(DATA, 4, sampler=(data := gradsum.ElasticSampler(DATA, shuffle=False)))
    optimizer = make_sgd(model)
    state = gradsum.State(model=model, optimizer=optimizer, data=data)
    state.autosave(directory, every=3)
    first = state.step
    for _ in state.epochs(2):
        for inputs in state.batches(loader):
            lose_service(state.step)
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
    return first, model


def train_trainer():
    from transformers import TrainerCallback

    from tests.samples.v0_4_0.make_trainer import build

    class Loss(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            lose_service(state.global_step)

    trainer = build(seed=0)
    trainer.add_callback(Loss())
    trainer.train()


def run_until_lost(name, folder):
    daemons = Daemons(folder, GRADSUM_LEASE="3", GRADSUM_REQUEST_TIMEOUT="4").start(1, 1)
    try:
        pids = " ".join(str(process.pid) for process in daemons.all)
        words = ["launch", "--coordinator", daemons.address, "--nproc-per-node=1", "--"]
        script = [sys.executable, "-m", "tests.samples.v0_5_0.make", name]
        launcher = daemons.gradsum(*words, *script, SERVICE_PIDS=pids)
        assert launcher.wait(150), launcher.err
        print(launcher.err)
    finally:
        daemons.kill()


if __name__ == "__main__" and sys.argv[1:]:
    gradsum.torch.init_node_group("gloo")
    train_loop("autosave", seed=0) if sys.argv[1] == "loop" else train_trainer()
elif __name__ == "__main__":
    for name, saved in {"loop": "autosave", "trainer": f"run/checkpoint-{LOST_STEP}"}.items():
        with tempfile.TemporaryDirectory() as folder:
            run_until_lost(name, Path(folder))
            ignored = shutil.ignore_patterns("training_args.bin")
            shutil.copytree(Path(folder, saved), FOLDER / name, ignore=ignored)
