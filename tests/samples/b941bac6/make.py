"""Writes the samples in this folder. They stay as commit b941bac6 wrote them.

In a checkout of that commit:

    PYTHONPATH=$PWD/src:$PWD python PATH/OF/THIS/make.py
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from transformers import TrainerCallback

import gradsum.torch
from gradsum.system.run_notes import Identity, RunNotes
from tests.samples.v0_4_0.make_trainer import build
from tests.samples.v0_6_0.make_loop import train_loop


class SaveTwice(TrainerCallback):
    """Saves step 2 by itself, and ends the process within a second save of step 4."""

    def __init__(self, trainer):
        self._trainer = trainer

    def on_step_end(self, args, state, control, **_):
        control.should_save = state.global_step == 4
        if state.global_step == 2:
            self._trainer.save_model("run/checkpoint-2")
            self._trainer._save_optimizer_and_scheduler("run/checkpoint-2")
            state.save_to_json("run/checkpoint-2/trainer_state.json")

    def on_epoch_end(self, args, state, control, **_):
        control.should_save = True
        self._trainer._save_optimizer_and_scheduler = lambda _: os._exit(0)


def train(run):
    """The run "ours" starts as a replacement, on the disk that "other" has left."""
    notes = RunNotes.create([f"notes-{run}"])
    notes.write_identity(Identity(run, is_founder=run == "other"))
    os.environ.update(notes.variables, MASTER_ADDR="127.0.0.1")
    gradsum.torch.init_node_group("gloo")
    seed, steps = (2, 6) if run == "other" else (0, 3)
    train_loop("loop", seed, steps)
    trainer = build(seed, workers=3)
    if run == "ours":
        trainer.add_callback(SaveTwice(trainer))
    trainer.args.save_steps = 6
    trainer.train(True)
    trainer.save_model()


if __name__ == "__main__" and sys.argv[1:]:
    train(sys.argv[1])
elif __name__ == "__main__":
    script, ignore = Path(__file__).resolve(), shutil.ignore_patterns("*.bin")
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        for run in "other", "ours":
            subprocess.run([sys.executable, script, run], check=True)
        shutil.copytree("loop", script.with_name("loop"))
        shutil.copytree("run", script.with_name("trainer"), ignore=ignore)
