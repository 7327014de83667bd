"""Writes the elastic Trainer's checkpoint within a stream. It stays as release 0.4.0 wrote it:

PYTHONPATH=CHECKOUT_OF_0_4_0/src:$PWD python -m tests.samples.v0_4_0.make_trainer_stream
"""

import contextlib
import json
import shutil
import tempfile
from pathlib import Path

from torch.utils.data import IterableDataset
from transformers import Trainer, TrainingArguments

import gradsum
from tests.promises.models import flatten, make_values
from tests.samples.v0_4_0.make_trainer import Regression

SAMPLE = Path(__file__).with_name("trainer_stream")
EXPECTED = SAMPLE.with_suffix(".json")
"""The weights at the end of the run that saved."""

DATA = make_values(0, 2000, 2, 3)


class Rows(IterableDataset):
    """A stream that can seek, so that the checkpoint holds its state dict."""

    start = position = 0

    def __iter__(self):
        self.position = self.start
        for inputs, labels in DATA[self.start :]:
            self.position += 1
            yield {"inputs": inputs, "labels": labels}

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state_dict):
        self.start = state_dict["position"]


def build(seed, workers=None):
    args = TrainingArguments(
        "run",
        use_cpu=True,
        per_device_train_batch_size=100,
        learning_rate=0.05,
        max_steps=6,
        save_steps=4,
    )
    cls = gradsum.huggingface.elastic(Trainer, workers=workers)
    return cls(Regression(seed), args, train_dataset=Rows())


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        gradsum.torch.init_node_group()
        (trainer := build(seed=0, workers=3)).train()
        shutil.copytree("run/checkpoint-4", SAMPLE, ignore=shutil.ignore_patterns("*.bin"))
    EXPECTED.write_text(json.dumps(flatten(trainer.model).tolist()) + "\n")
