"""Writes the elastic Trainer's checkpoint in this folder. It stays as release 0.6.0 wrote it:

python -m tests.samples.v0_6_0.make_trainer
"""

import contextlib
import os
import shutil
import tempfile
from pathlib import Path

import gradsum
from gradsum.system.run_notes import RunNotes
from tests.samples.v0_4_0.make_trainer import build

SAMPLE = Path(__file__).with_name("trainer")

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        os.environ.update(RunNotes.create(["notes"]).variables)
        gradsum.torch.init_node_group()
        build(seed=0, workers=3).train()
        build(seed=1).train("run/checkpoint-3")
        shutil.copytree("run/checkpoint-6", SAMPLE, ignore=shutil.ignore_patterns("*.bin"))
