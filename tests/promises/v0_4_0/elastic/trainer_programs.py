"""Programs of release 0.4.0 with the elastic Hugging Face Trainer. Each is a job."""

import copy
import json
import shutil
import signal
import time
from pathlib import Path

import torch
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.integrations import TensorBoardCallback

import gradsum
from tests.promises.v0_4_0.elastic.jobs import get_run, report, run_rank

INPUTS = torch.linspace(-1, 2, 72).view(24, 3).sin()
TRAIN = [{"inputs": row, "labels": row.sum(), "index": i} for i, row in enumerate(INPUTS)]
HELD_OUT = [row | {"labels": row["labels"] / 12} for row in TRAIN[::3]]


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(3))
        self.seen = []

    def forward(self, inputs, labels, index):
        if self.training:
            self.seen += index.tolist()
        return {"loss": (inputs @ self.weight - labels).square().mean()}

    @torch.no_grad()
    def generate(self, inputs):
        return inputs @ self.weight


def make_trainer(*callbacks, cls=Trainer, eval_dataset=HELD_OUT, **options):
    if not torch.distributed.is_initialized():
        gradsum.torch.init_node_group()
    defaults = {
        "output_dir": "output",
        "per_device_train_batch_size": 2,
        "num_train_epochs": 2,
        "optim": "sgd",
        "learning_rate": 0.05,
        "save_strategy": "no",
        "use_cpu": True,
        "disable_tqdm": True,
    }
    args = TrainingArguments(**(defaults | options))
    data = {"train_dataset": TRAIN, "eval_dataset": eval_dataset}
    return gradsum.huggingface.elastic(cls)(Regression(), args, callbacks=list(callbacks), **data)


def list_checkpoints():
    gradsum.barrier()
    return sorted(path.name for path in Path("output").glob("checkpoint-*"))


def list_logs(trainer):
    return [
        {key: value for key, value in entry.items() if not key.endswith(("second", "time"))}
        for entry in trainer.state.log_history
    ]


class Recorder(TrainerCallback):
    """Lists the events, each with its step and with a star on process zero."""

    def __init__(self):
        self.events = []

    def record(self, name, state):
        self.events.append(f"{name} {state.global_step}" + "*" * bool(state.is_world_process_zero))

    def on_train_begin(self, args, state, control, **kwargs):
        self.record(f"begin of {state.num_train_epochs} epochs", state)

    def on_epoch_end(self, args, state, control, **kwargs):
        self.record("epoch", state)

    def on_evaluate(self, args, state, control, **kwargs):
        self.record("evaluate", state)

    def on_save(self, args, state, control, **kwargs):
        self.record("save", state)


class StopAt(TrainerCallback):
    def __init__(self, step):
        self.step = step

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == self.step and gradsum.rank() == 1:
            control.should_save = control.should_training_stop = True


BEST = {
    "eval_strategy": "steps",
    "save_strategy": "steps",
    "eval_steps": 2,
    "save_steps": 2,
    "load_best_model_at_end": True,
}


def early_stopping_with_two_datasets():
    """Stops early by one of two evaluation datasets, and loads and saves the best model."""
    recorder = Recorder()
    trainer = make_trainer(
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
    report(events=recorder.events, logs=list_logs(trainer), weight=trainer.model.weight)
    report(checkpoints=list_checkpoints(), final=sorted(p.name for p in Path("final").iterdir()))
    saved = torch.load("final/training_args.bin", weights_only=False)
    report(has_stock_arguments=type(saved) is TrainingArguments)


class TrainingMetrics(TrainerCallback):
    """Evaluates on the training data after each epoch, and keeps a copy of the model."""

    trainer = copy = None

    def on_epoch_end(self, args, state, control, model, **kwargs):
        unchanged = copy.deepcopy(control)
        self.trainer.evaluate(TRAIN, metric_key_prefix="fit")
        self.copy = copy.deepcopy(model)
        return unchanged


def callback_that_evaluates():
    """Accumulates gradients on a node of two ranks, and evaluates from a callback."""
    metrics, recorder = TrainingMetrics(), Recorder()
    options = {"eval_strategy": "epoch", "logging_strategy": "epoch", "save_strategy": "epoch"}
    metrics.trainer = trainer = make_trainer(
        metrics, recorder, gradient_accumulation_steps=4, eval_on_start=True, **options
    )
    trainer.train()
    report(events=recorder.events, logs=list_logs(trainer), weight=metrics.copy.weight)


def resume_and_extend():
    """Resumes within an epoch after the best checkpoint was deleted, and then adds an epoch."""
    options = BEST | {"save_total_limit": 3}
    first = make_trainer(StopAt(8), **options)
    first.train(resume_from_checkpoint=True)
    gradsum.barrier()
    if first.is_world_process_zero():
        shutil.rmtree(first.state.best_model_checkpoint)
    results = [list_checkpoints()]
    for epochs in (2, 3):
        trainer = make_trainer(num_train_epochs=epochs, **options)
        trainer.train(resume_from_checkpoint=True)
        best = trainer.state.best_model_checkpoint
        results.append([trainer.model.seen, trainer.model.weight, best, list_checkpoints()])
    report(results=results)


class Preempt(TrainerCallback):
    """Sends SIGTERM to some ranks in the first step, and slows down until they have left."""

    def __init__(self, ranks):
        self.ranks = ranks

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == 1 and gradsum.rank() in self.ranks:
            signal.raise_signal(signal.SIGTERM)
        if self.ranks and gradsum.size() == 2:
            time.sleep(0.02 * state.global_step)


def trainer_with_a_drained_leader():
    """Loses its leader to SIGTERM, after which the second node trains on and saves."""
    trainer = make_trainer(Preempt([0]), num_train_epochs=10, save_strategy="steps", save_steps=60)
    output = trainer.train()
    trainer.save_model("final")
    report(weight=trainer.model.weight, loss=output.training_loss, checkpoints=list_checkpoints())
    report(has_model=Path("final/model.safetensors").exists())


def preempted_trainer():
    """Saves at SIGTERM although it has no save strategy, and resumes in a second run."""
    trainer = make_trainer(Preempt([] if get_run() else [0, 1]), num_train_epochs=10)
    trainer.train(resume_from_checkpoint=True)
    report(weight=trainer.model.weight, step=trainer.state.global_step)
    report(has_resumed=len(trainer.model.seen) < 120)


class SaveAtSignal(TrainerCallback):
    is_signaled = False

    def on_train_begin(self, args, state, control, **kwargs):
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "is_signaled", True))

    def on_step_end(self, args, state, control, **kwargs):
        if (state.global_step, gradsum.rank()) == (3, 1):
            signal.raise_signal(signal.SIGTERM)
        if self.is_signaled:
            control.should_save = control.should_training_stop = True


def trainer_with_its_own_handler():
    """Saves and stops from its own SIGTERM handler, in a job of fixed size."""
    trainer = make_trainer(SaveAtSignal())
    trainer.train()
    report(weight=trainer.model.weight, checkpoints=list_checkpoints())


def resume_without_some_files():
    """Names a checkpoint from which it has deleted the generators' state or the optimizer."""
    for number, pattern in enumerate(("rng_state*", "optimizer.pt")):
        options = {"output_dir": f"output{number}", "save_strategy": "steps", "save_steps": 4}
        make_trainer(StopAt(8), **options).train()
        path = Path(options["output_dir"], "checkpoint-8")
        for file in path.glob(pattern) if gradsum.is_leader() else ():
            file.unlink()
        gradsum.barrier()
        trainer = make_trainer(**options)
        trainer.train(str(path))
        report(**{f"samples without {pattern}": len(trainer.model.seen)})


def resume_the_last_without_generators():
    """Resumes with True after it has deleted the generators' state of the last checkpoint."""
    options = {"save_strategy": "steps", "save_steps": 4}
    make_trainer(StopAt(8), **options).train()
    for file in Path("output/checkpoint-8").glob("rng_state*") if gradsum.is_leader() else ():
        file.unlink()
    gradsum.barrier()
    trainer = make_trainer(**options)
    trainer.train(resume_from_checkpoint=True)
    report(seen=trainer.model.seen)


def file_on_each_node():
    """Writes a file on each node's own disk under args.should_save, and reads it there."""
    trainer, path = make_trainer(save_on_each_node=True), Path(f"disk-{gradsum.rank()}.json")
    trainer.train()
    if trainer.args.should_save:
        path.write_text(json.dumps(trainer.model.weight.tolist()))
    torch.distributed.barrier()
    report(exported=json.loads(path.read_text()))


class LineTracker(TensorBoardCallback):
    """A tracker that appends to a file, and relies on running on the leader only."""

    def __init__(self):
        self.tb_writer = None

    def on_train_begin(self, args, state, control, **kwargs):
        pass

    def on_log(self, args, state, control, **kwargs):
        with open("tracked.txt", "a") as file:
            print(state.global_step, file=file)


def subclass_of_a_tracker():
    """Logs through a subclass of a tracker, on a node of two ranks."""
    make_trainer(LineTracker(), logging_steps=5).train()
    gradsum.barrier()
    report(lines=sorted(Path("tracked.txt").read_text().split(), key=int))


class SampleTracker(LineTracker):
    """Logs a generated sample, for which a model that is not sharded needs no other rank."""

    def on_log(self, args, state, control, model, **kwargs):
        with open("tracked.txt", "a") as file:
            print(state.global_step, len(model.generate(INPUTS)), file=file)


def tracker_that_generates():
    """Logs generated samples through a subclass of a tracker, on a node of two ranks."""
    make_trainer(SampleTracker(), logging_steps=5).train()
    gradsum.barrier()
    report(lines=sorted(Path("tracked.txt").read_text().splitlines()))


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


def best_model_in_an_own_format():
    """Loads the best model with a subclass that saves and loads its own files."""
    trainer = make_trainer(cls=AdapterTrainer, **BEST)
    trainer.train()
    report(best=trainer.state.best_model_checkpoint, weight=trainer.model.weight)


if __name__ == "__main__":
    run_rank(globals())
