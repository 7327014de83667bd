"""An elastic Trainer that resumes, beside a stock one, in one process."""

import dataclasses
import http
import json
import os
import shutil
from pathlib import Path

import datasets
import peft
import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
import trl
from torch.nn.utils import parameters_to_vector
from transformers import EarlyStoppingCallback, Trainer

from gradsum.errors import UsageError
from gradsum.huggingface import elastic
from gradsum.worker.huggingface.integrity import find_damage
from gradsum.worker.huggingface.resuming import describe_entry
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.serialization import encode
from tests.frameworks.small_trainers import Launcher, build, node  # noqa: F401

LONG, STREAM = {"max_steps": 30}, {"max_steps": 10, "stream": True, "rows": 96}


@pytest.mark.parametrize(
    ("before", "step", "change", "epoch"),
    [
        ({}, 16, {}, None),
        ({}, 16, {"size": 1}, None),
        ({}, 16, {"rows": 97, "dataloader_drop_last": True}, None),
        ({}, 16, {"size": 1, "ignore_data_skip": True}, None),
        ({}, 16, {"size": 1, "steps": 2}, None),
        ({"steps": 2}, 8, {"steps": 1}, None),
        ({}, 16, {"rows": 96}, None),
        ({}, 24, {"rows": 96}, None),
        ({}, 24, {"rows": 53}, None),
        ({}, 24, {"num_train_epochs": 3.5}, None),
        ({}, 8, {"num_train_epochs": 1}, None),
        ({}, 16, {"max_steps": 41}, None),
        ({}, 16, {"ignore_data_skip": True}, None),
        ({}, 16, {"save_only_model": True}, None),
        (LONG, 24, {"size": 1, "max_steps": 40}, None),
        (LONG, 24, {"rows": 160}, None),
        (LONG, 30, {"max_steps": 35}, None),
        (STREAM, 8, {"max_steps": 20}, None),
        (STREAM, 10, {"max_steps": 20}, None),
        (STREAM, 8, {"ignore_data_skip": True}, None),
        # These reach the last step from their own position, and so repeat and skip nothing.
        ({}, 8, {"steps": 2}, 4 / 3),
        (LONG, 8, {"size": 4}, 26 / 6),
        ({}, 8, {"rows": 40}, 2),
    ],
)
@pytest.mark.parametrize("writer", ["elastic", "stock"])
def test_a_resumed_job_has_the_steps_of_a_stock_trainer(writer, before, step, change, epoch):
    build(writer == "stock", **before).train()
    stock, own = (build(each, output_dir="next", **before | change) for each in (True, False))
    for trainer in stock, own:
        trainer.train(f"run/checkpoint-{step}")
    assert own.steps.rates == stock.steps.rates and own.steps.rates
    assert own.state.num_train_epochs == stock.state.num_train_epochs
    if writer == "elastic" or epoch is None:
        assert own.state.epoch == pytest.approx(epoch or stock.state.epoch)
    if epoch is None:
        assert own.model.seen == stock.model.seen


def test_a_job_whose_epochs_are_cut_short_ends_as_without_the_resume():
    class ShortEpochs(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_epoch_stop = state.global_step % 5 == 0

    whole, resumed = build(False, ShortEpochs), build(False, ShortEpochs)
    whole.train()
    resumed.train("run/checkpoint-8")
    assert resumed.model.seen == whole.model.seen[32:] and resumed.state.global_step == 10


def test_epochs_that_hold_no_further_step_are_refused_unless_they_are_trained():
    build(False).train()
    for change in {"size": 4}, {"rows": 24}:
        with pytest.raises(UsageError, match="so no step would be trained"):
            build(False, **change).train("run/checkpoint-16")
    assert build(False, num_train_epochs=1).train("run/checkpoint-16").global_step == 16
    assert build(False, size=4).train("run/checkpoint-24").global_step == 24


def test_grouping_by_length_repeats_no_sample_with_other_accumulation(caplog):
    options = {"train_sampling_strategy": "group_by_length", "num_train_epochs": 1, "save_steps": 3}
    runs = [build(False, **options), *(build(False, size=1, steps=2, **options) for _ in "ab")]
    runs.append(build(False, steps=2, **options | {"num_train_epochs": 2, "output_dir": "next"}))
    for trainer, path in zip(
        runs, [None, *(f"run/checkpoint-{n}" for n in (3, 6, 3))], strict=True
    ):
        trainer.train(path)
    first = runs[0].model.seen
    assert [run.model.seen[:36] for run in runs[1:]] == [first[12:], first[24:], first[12:]]
    assert "repeated or skipped" not in caplog.text
    build(True, **options).train()
    assert build(False, **options).train("run/checkpoint-3").global_step == 12


def make_llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=40, num_hidden_layers=1, **sizes)
    return transformers.LlamaForCausalLM(config)


@pytest.mark.parametrize("kind", ["bfd", "wrapped", "stream"])
def test_packing_resumes_to_the_weights_of_a_stock_trainer(kind):
    from tokenizers import Tokenizer, models

    words = Tokenizer(models.WordLevel({f"w{i}": i for i in range(40)}, "w0"))
    rows = [[3 + (i + j) % 37 for j in range(3 + i % 7)] for i in range(96)]
    weights = []
    for cls, path in [(trl.SFTTrainer, None), *[(None, p) for p in (None, "run/checkpoint-2")]]:
        data = datasets.Dataset.from_dict({"input_ids": rows})
        args = trl.SFTConfig(
            "run",
            use_cpu=True,
            bf16=False,
            optim="sgd",
            learning_rate=0.1,
            max_steps=4,
            save_steps=2,
            max_length=16,
            packing=True,
            packing_strategy="wrapped" if kind == "wrapped" else "bfd",
            per_device_train_batch_size=2,
            gradient_accumulation_steps=2 if cls else 1,
        )
        trainer = (cls or elastic(trl.SFTTrainer, workers=2))(
            make_llama(),
            args,
            train_dataset=data.to_iterable_dataset(3).shuffle(seed=1) if kind == "stream" else data,
            processing_class=transformers.PreTrainedTokenizerFast(
                tokenizer_object=words, eos_token="w2", pad_token="w0"
            ),
        )
        trainer.train(path)
        weights.append(parameters_to_vector(trainer.model.parameters()))
    torch.testing.assert_close(weights[1:], weights[:1] * 2)


def break_each_file(folder, ignored=("training_args.bin", "README.md", "generation_config.json")):
    assert find_damage(folder) is None
    files = [path for path in folder.rglob("*") if path.is_file() and path.name not in ignored]
    for path in files:
        data = path.read_bytes()
        for size in 0, len(data) // 2, len(data) - 2:
            path.write_bytes(data[:size])
            assert find_damage(folder), (path, size)
        path.unlink()
        assert find_damage(folder) or path.name == "config.json", path
        path.write_bytes(data)
    return {path.name for path in files}


@pytest.mark.parametrize("is_stock", [True, False])
def test_every_missing_empty_or_truncated_file_is_found(is_stock):
    build(is_stock, max_steps=1).train()
    assert len(break_each_file(folder := Path("run/checkpoint-1"))) == 5
    (folder / "model.safetensors").unlink()
    make_llama().save_pretrained(folder, max_shard_size=2000)
    assert "model.safetensors.index.json" in break_each_file(folder)
    for path in folder.glob("model*"):
        path.unlink()
    model = peft.get_peft_model(make_llama(), peft.LoraConfig())
    model.add_adapter("ref", peft.LoraConfig())
    model.save_pretrained(folder)
    assert "adapter_model.safetensors" in break_each_file(folder)
    shutil.rmtree(folder / "ref")
    for path in [*folder.glob("adapter*"), folder / "optimizer.pt"]:
        path.unlink()
    for name in "pytorch_model_fsdp_0", "optimizer_0":
        dcp.save({"a": {"b": torch.ones(9), "c": [{"lr": 1}]}}, checkpoint_id=folder / name)
    assert {".metadata", "__0_0.distcp"} <= break_each_file(folder)


def test_the_arguments_tell_a_half_written_checkpoint_from_a_whole_one():
    build(True, max_steps=1, save_only_model=True, output_dir="model").train()
    assert break_each_file(Path("model/checkpoint-1")) == {
        "model.safetensors",
        "trainer_state.json",
    }
    os.rename("model/checkpoint-1/model.safetensors", "model/checkpoint-1/projector.bin")
    assert find_damage("model/checkpoint-1") is None, "a subclass may choose its own names"
    (trainer := build(False, max_steps=1)).train()
    folder = Path("run/checkpoint-1")
    state = json.loads((folder / "trainer_state.json").read_text())
    for key in "ranks", "scaler":  # which release 0.4.0 did not write
        del state["stateful_callbacks"]["gradsum"][key]
    (folder / "trainer_state.json").write_text(json.dumps(state))
    trainer.args.fp16, trainer.args.use_cpu = True, False
    trainer.args.distributed_state = {"num_processes": 2}
    torch.save(trainer.args, folder / "training_args.bin")
    (folder / "rng_state.pth").rename(folder / "rng_state_0.pth")
    for name in "scaler.pt", "rng_state_1.pth":
        assert find_damage(folder) == f"{name} is missing"
        torch.save({}, folder / name)
    assert find_damage(folder) is None
    for path in [*folder.glob("*.pt"), *folder.glob("*.pth")]:
        path.unlink()
    assert find_damage(folder) == "optimizer.pt is missing"


def test_a_damaged_checkpoint_is_skipped_or_else_refused(caplog):
    (whole := build(False)).train()
    os.unlink("run/checkpoint-24/optimizer.pt")
    os.truncate("run/checkpoint-16/model.safetensors", 20)
    (resumed := build(False, save_strategy="no")).train(True)
    assert resumed.steps.rates == whole.steps.rates[8:]
    assert (
        "24 is incomplete (optimizer.pt is missing): starting from run/checkpoint-8" in caplog.text
    )
    shutil.rmtree("run/checkpoint-8")
    with pytest.raises(UsageError, match=r"24 is incomplete \(optimizer.pt is missing\)"):
        build(False).train(True)
    shutil.rmtree("run/checkpoint-24")
    with pytest.raises(UsageError, match="16 is incomplete .model.safetensors"):
        build(False).train(True)


def test_a_best_model_that_no_node_has_is_an_error_that_loses_no_step():
    options = {"eval_strategy": "steps", "eval_steps": 8, "load_best_model_at_end": True}
    options |= {"metric_for_best_model": "score", "metrics": lambda _: {"score": 1}}
    (whole := build(False, output_dir="whole")).train()
    build(False, **options).train()
    for step in 8, 24:
        shutil.rmtree(f"run/checkpoint-{step}")
    with pytest.raises(UsageError, match="has the best checkpoint, run/checkpoint-8"):
        build(False, Unsaved(), **options).train(True)
    (last := build(False, **options | {"load_best_model_at_end": False})).train(True)
    assert not last.steps.rates and last.model.weight.item() == whole.model.weight.item()


class Unsaved(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_save = False


class Stop(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 18:
            raise InterruptedError


def test_a_restart_without_a_launcher_warns_of_progress_that_it_may_discard(monkeypatch, caplog):
    for path in None, True, None:
        build(False, save_only_model=True).train(path)
    assert "although" not in caplog.text
    session = default.client.session
    monkeypatch.setattr(session, "settings", dataclasses.replace(session.settings, restart_count=1))
    build(False).train("run/checkpoint-8")
    assert "at step 8 although run/checkpoint-24 exists" in caplog.text
    assert "the schedule starts again" in caplog.text


def test_a_restart_never_begins_the_schedule_again(monkeypatch, tmp_path):
    (whole := build(False, output_dir="whole")).train()
    launcher = Launcher(monkeypatch, tmp_path, failover=False)
    with pytest.raises(InterruptedError):
        build(False, Stop(), save_only_model=True).train(True)
    launcher.restart()
    with pytest.raises(UsageError, match="checkpoint-16, which has only the model"):
        build(False, save_only_model=True).train(True)
    launcher.restart()
    (trainer := build(False, save_only_model=True)).train()
    assert trainer.steps.rates == whole.steps.rates


def test_a_restart_may_begin_again_from_the_model_that_the_launch_began_from(monkeypatch, tmp_path):
    build(False, save_only_model=True, max_steps=16).train()
    launcher = Launcher(monkeypatch, tmp_path, failover=False)
    with pytest.raises(InterruptedError):
        build(False, Stop()).train(True)
    launcher.restart()
    (trainer := build(False)).train(True)
    assert len(trainer.steps.rates) == 8


class Lost(Exception):
    pass


@pytest.mark.parametrize(
    ("strategy", "best", "step"),
    [
        *[("steps", 8, step) for step in (8, 9, 12, 16)],
        ("steps", 24, 24),
        *[("epoch", best, step) for best, step in [(6, 6), (6, 12), (6, 18), (24, 24)]],
    ],
)
@pytest.mark.parametrize("is_before_vote", [True, False])
def test_what_was_due_at_an_unplanned_save_is_made_up(strategy, best, step, is_before_vote):
    def train(folder, *callbacks):
        trainer = build(
            False,
            *callbacks,
            EarlyStoppingCallback(2),
            rows=24,
            num_train_epochs=4,
            output_dir=folder,
            eval_strategy=strategy,
            save_strategy=strategy,
            logging_strategy=strategy,
            eval_steps=4,
            save_steps=4,
            metric_for_best_model="score",
            load_best_model_at_end=True,
            metrics=lambda _: {"score": -abs(trainer.state.global_step - best)},
        )
        for callback in callbacks:
            callback.trainer = trainer
        trainer.train(True)
        scores = [
            (e["step"], e["eval_score"]) for e in trainer.state.log_history if "eval_score" in e
        ]
        return trainer.state.global_step, scores, trainer.model.weight.item()

    class Survivor(transformers.TrainerCallback):
        def save(self, state):
            if state.global_step == step:
                entry = describe_entry(self.trainer, is_planned=False)
                state.stateful_callbacks["gradsum"] = entry
                Trainer._save_checkpoint(self.trainer, self.trainer.model, None)
                raise Lost

        def on_step_end(self, args, state, control, **_):
            if is_before_vote:
                self.save(state)

        def on_step_begin(self, args, state, control, **_):
            self.save(state)

        on_train_end = on_step_begin

    expected = train("whole")
    with pytest.raises(Lost):
        train("run", Survivor())
    assert train("run") == expected


@pytest.mark.parametrize("failover", [False, True])
@pytest.mark.parametrize("wanted", [None, "run/checkpoint-8"])
def test_a_restart_continues_where_the_call_had_come_to(monkeypatch, tmp_path, wanted, failover):
    build(False).train()  # whose checkpoint-24 is of a run that the script takes back
    launcher = Launcher(monkeypatch, tmp_path, failover)
    with pytest.raises(InterruptedError):
        build(False, Stop()).train(wanted)
    launcher.restart()
    (trainer := build(False)).train(wanted)
    assert [step for step, _ in trainer.steps.rates] == list(range(17, 25))


def test_habits_of_subclasses_and_callbacks_survive_a_resume():
    class Mode(transformers.TrainerCallback):
        level = http.HTTPStatus.OK

        def on_train_begin(self, args, state, control, **_):
            self.level = self.level

    class Exported(transformers.TrainerCallback, transformers.trainer_callback.ExportableState):
        def __init__(self, strategy=transformers.IntervalStrategy.STEPS):
            self.strategy = strategy

        def state(self):
            return {"args": {"strategy": self.strategy}, "attributes": {}}

    class Sent(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            encode(trainer.elastic_run.progress.state_dict())

    trainer = build(False, Mode(), Exported(), Sent(), restore_callback_states_from_checkpoint=True)
    assert trainer.train().global_step == 24
    for name in "optimizer.pt", "scheduler.pt":  # on purpose, to start them anew
        Path("run/checkpoint-16", name).unlink()
    (trainer := build(False, output_dir="other")).train("run/checkpoint-16")
    assert trainer.steps.rates[0][0] == 17
    Path("run/checkpoint-24/model.safetensors").rename("run/checkpoint-24/weights.npz")
    assert find_damage("run/checkpoint-24") is None
