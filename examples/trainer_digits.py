"""digits.py with Hugging Face's Trainer: a callback with one line.

gradsum launch --standalone --nproc-per-node 2 -- python examples/trainer_digits.py
GRADSUM_COORDINATOR=10.0.0.1:7700 torchrun --nproc-per-node 2 examples/trainer_digits.py
"""

from __future__ import annotations

import json
import tempfile
from typing import Any

import torch
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainingArguments

import gradsum.torch
from gradsum.examples.digits import Data, accuracy_of, build_model


class Model(nn.Module):
    """Wraps the CNN to return its loss, as Trainer expects."""

    def __init__(self) -> None:
        super().__init__()
        self.model = build_model(seed=1)

    def forward(self, images: Tensor, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": nn.functional.cross_entropy(self.model(images), labels)}


class Attach(TrainerCallback):
    """Attaches gradsum once Trainer has wrapped the model in DistributedDataParallel."""

    def __init__(self) -> None:
        self.trainer: Trainer | None = None

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        gradsum.torch.attach(self.trainer.model_wrapped)


def main() -> None:
    torch.set_num_threads(1)
    data, model, attach = Data(), Model(), Attach()
    rows = [
        {"images": image, "labels": label}
        for image, label in zip(data.images, data.labels, strict=True)
    ]
    with tempfile.TemporaryDirectory() as directory:
        arguments = TrainingArguments(
            output_dir=directory,
            use_cpu=True,
            per_device_train_batch_size=16,
            num_train_epochs=4,
            learning_rate=0.005,
            report_to=[],
            save_strategy="no",
            disable_tqdm=True,
            remove_unused_columns=False,
            logging_strategy="no",
        )
        attach.trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[attach])
        attach.trainer.train()
    gradsum.assert_in_sync(model)
    if attach.trainer.is_world_process_zero():
        print(json.dumps({"accuracy": accuracy_of(model.model, data)}), flush=True)


if __name__ == "__main__":
    main()
