"""A Trainer with one weight in one process, and a stand-in for its launcher."""

import dataclasses

import datasets
import pytest
import torch
import transformers
from transformers import Trainer, TrainingArguments

import gradsum
from gradsum.huggingface import elastic
from gradsum.settings.node_files import CREATED, FAILOVER_VARIABLE
from gradsum.system.run_notes import RunNotes
from gradsum.worker.session.global_session import default


@pytest.fixture(autouse=True)
def node(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    gradsum.torch.init_node_group()
    yield
    torch.distributed.destroy_process_group()
    gradsum.shutdown()


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight, self.seen = torch.nn.Parameter(torch.zeros(1)), []

    def forward(self, input_ids, labels):
        self.seen += labels.tolist() * self.training
        return {"loss": (self.weight - labels.cos()).square().mean(), "logits": labels}


class Steps(transformers.TrainerCallback):
    def __init__(self):
        self.rates = []

    def on_step_end(self, args, state, control, lr_scheduler, **_):
        self.rates.append((state.global_step, lr_scheduler.get_last_lr()[0]))


def collate(rows):
    return {
        "input_ids": torch.zeros(len(rows)),
        "labels": torch.tensor([row["labels"] for row in rows]),
    }


def build(is_stock, *callbacks, rows=48, size=2, steps=1, stream=False, metrics=None, **options):
    """Return a Trainer for a job of two workers, for which the stock one accumulates."""
    data = [{"input_ids": [0] * (1 + i * 7 % 11), "labels": i} for i in range(rows)]
    defaults = {"output_dir": "run", "num_train_epochs": 2, "save_steps": 8, "learning_rate": 0.1}
    args = TrainingArguments(
        use_cpu=True,
        disable_tqdm=True,
        per_device_train_batch_size=size,
        gradient_accumulation_steps=steps * (2 if is_stock else 1),
        **defaults | options,
    )
    if stream:
        data = datasets.Dataset.from_list(data).to_iterable_dataset()
    trainer = (Trainer if is_stock else elastic(Trainer, workers=2))(
        Regression(), args, collate, data, [{"labels": 0}], compute_metrics=metrics
    )
    trainer.steps = Steps()
    for callback in (trainer.steps, *callbacks):
        trainer.add_callback(callback)
    return trainer


class Launcher:
    """Makes the next calls of train() those of a first launch, or of a restart."""

    def __init__(self, monkeypatch, tmp_path, failover=True):
        self._monkeypatch, self._folder = monkeypatch, tmp_path
        self.notes = RunNotes.create([str(tmp_path / "notes")])
        for name, value in self.notes.variables.items():
            monkeypatch.setenv(name, value)
        if failover:
            monkeypatch.setenv(FAILOVER_VARIABLE, "1")
        self._restarts = -1
        self.restart()

    def restart(self):
        self._restarts += 1
        session = default.client.session
        (self._folder / CREATED).touch()
        settings = dataclasses.replace(
            session.settings, restart_count=self._restarts, node=str(self._folder)
        )
        self._monkeypatch.setattr(session, "settings", settings)
        default.client.turns["stage of a run"] = 0
