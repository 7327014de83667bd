"""Writes the elastic Trainer's checkpoint in this folder. It stays as release 0.4.0 wrote it:

PYTHONPATH=CHECKOUT_OF_0_4_0/src:$PWD python -m tests.samples.v0_4_0.make_trainer
"""

import contextlib
import json
import shutil
import tempfile
from pathlib import Path

from torch import nn
from transformers import Trainer, TrainingArguments

import gradsum
from tests.promises.models import flatten, make_mlp, make_values

SAMPLE = Path(__file__).with_name("trainer")
EXPECTED = SAMPLE.with_suffix(".json")
"""The weights at the end of the run that saved."""


class Regression(nn.Module):
    def __init__(self, seed):
        super().__init__()
        self.mlp = make_mlp(seed)

    def forward(self, inputs, labels):
        return {"loss": nn.functional.mse_loss(self.mlp(inputs), labels)}


def build(seed, workers=None):
    args = TrainingArguments(
        "run",
        use_cpu=True,
        per_device_train_batch_size=2,
        learning_rate=0.05,
        num_train_epochs=2,
        save_steps=3,
        train_sampling_strategy="sequential",
    )
    data = [{"inputs": x, "labels": y} for x, y in make_values(0, 23, 2, 3)]
    cls = gradsum.huggingface.elastic(Trainer, workers=workers)
    return cls(Regression(seed), args, train_dataset=data)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        gradsum.torch.init_node_group()
        (trainer := build(seed=0, workers=3)).train()
        shutil.copytree("run/checkpoint-3", SAMPLE, ignore=shutil.ignore_patterns("*.bin"))
    EXPECTED.write_text(json.dumps(flatten(trainer.model).tolist()) + "\n")
