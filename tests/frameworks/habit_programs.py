"""Scripts for the stock and the elastic Trainer. See test_trainer_habits.py.

Each takes the number of ranks: 1 for the stock Trainer, or 2 for the elastic one.
"""

import copy
from pathlib import Path

import torch
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

import gradsum
from tests.promises.nodes import in_nodes

INPUTS = torch.linspace(-1, 2, 72).view(24, 3).sin()
TRAIN = [{"inputs": row, "labels": row.sum()} for row in INPUTS]
HELD_OUT = [row | {"labels": row["labels"] / 12} for row in TRAIN[::3]]
BEST = {
    "eval_strategy": "steps",
    "save_strategy": "steps",
    "eval_steps": 2,
    "save_steps": 2,
    "load_best_model_at_end": True,
}


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(3))

    def forward(self, inputs, labels):
        return {"loss": (inputs @ self.weight - labels).square().mean()}


def make_trainer(ranks, name, *callbacks, cls=Trainer, eval_dataset=HELD_OUT, **options):
    args = TrainingArguments(
        output_dir=name,
        per_device_train_batch_size=4 // ranks,
        per_device_eval_batch_size=2,
        num_train_epochs=2,
        optim="sgd",
        learning_rate=0.05,
        use_cpu=True,
        disable_tqdm=True,
        **options,
    )
    if ranks > 1:
        cls = gradsum.huggingface.elastic(cls)
    data = {"train_dataset": TRAIN, "eval_dataset": eval_dataset}
    return cls(Regression(), args, callbacks=list(callbacks), **data)


def list_losses(trainer):
    return [
        {key: value for key, value in entry.items() if key.endswith(("loss", "step"))}
        for entry in trainer.state.log_history
    ]


class Recorder(TrainerCallback):
    def __init__(self):
        self.events = []

    def on_epoch_end(self, args, state, control, **kwargs):
        self.events.append(f"epoch {state.global_step}")

    def on_evaluate(self, args, state, control, **kwargs):
        self.events.append(f"evaluate {state.global_step}")

    def on_save(self, args, state, control, **kwargs):
        self.events.append(f"save {state.global_step}")


def stop_early_by_one_of_two_datasets(ranks):
    recorder = Recorder()
    trainer = make_trainer(
        ranks,
        "early",
        recorder,
        EarlyStoppingCallback(2),
        eval_dataset={"train": TRAIN[:4], "held_out": HELD_OUT},
        metric_for_best_model="eval_held_out_loss",
        logging_steps=3,
        save_total_limit=1,
        **BEST,
    )
    trainer.train()
    trainer.save_model("final")
    if ranks > 1:
        gradsum.barrier()
    saved = torch.load("final/training_args.bin", weights_only=False)
    files = sorted(str(path) for path in [*Path("early").glob("check*"), *Path("final").iterdir()])
    return [
        recorder.events,
        list_losses(trainer),
        trainer.model.weight,
        files,
        type(saved).__name__,
    ]


class TrainingMetrics(TrainerCallback):
    """Evaluates on the training data after each epoch, and keeps a copy of the model."""

    trainer = copy = None

    def on_epoch_end(self, args, state, control, model, **kwargs):
        unchanged = copy.deepcopy(control)
        self.trainer.evaluate(TRAIN, metric_key_prefix="fit")
        self.copy = copy.deepcopy(model)
        return unchanged


def evaluate_in_a_callback(ranks):
    metrics = TrainingMetrics()
    recorder = Recorder()
    options = {"eval_strategy": "epoch", "logging_strategy": "epoch", "save_strategy": "epoch"}
    metrics.trainer = make_trainer(
        ranks,
        "fit",
        metrics,
        recorder,
        gradient_accumulation_steps=3,
        eval_on_start=True,
        **options,
    )
    metrics.trainer.train()
    return [recorder.events, list_losses(metrics.trainer), metrics.copy.weight]


class AdapterTrainer(Trainer):
    """Saves an adapter in a subdirectory, with the file names of AdapterHub."""

    def _save(self, output_dir=None, state_dict=None):
        if self.args.should_save:
            Path(output_dir, "task").mkdir(parents=True, exist_ok=True)
            Path(output_dir, "task/adapter_config.json").write_text("{}")
            torch.save(self.model.state_dict(), Path(output_dir, "task/pytorch_adapter.bin"))

    def _load_best_model(self):
        path = Path(self.state.best_model_checkpoint, "task/pytorch_adapter.bin")
        self.model.load_state_dict(torch.load(path))


def load_the_best_model_from_an_own_format(ranks):
    trainer = make_trainer(ranks, "adapter", cls=AdapterTrainer, **BEST)
    trainer.train()
    return [trainer.state.best_model_checkpoint, trainer.model.weight]


@in_nodes(1)
def early_stopping():
    return stop_early_by_one_of_two_datasets(2)


@in_nodes(1)
def own_format():
    return load_the_best_model_from_an_own_format(2)


@in_nodes(2)
def evaluation():
    return evaluate_in_a_callback(2)
