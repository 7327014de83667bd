"""An elastic Trainer leaves a user's subclass alone, and saves on real storage, in one process."""

import errno
import os
import shutil
from pathlib import Path

import pytest
import transformers.trainer
from transformers import Trainer, TrainerCallback

from gradsum.huggingface import elastic
from gradsum.worker.calls.node_store import NodeStore
from gradsum.worker.elastic.run_tracker import RunTracker
from gradsum.worker.huggingface import replacing
from gradsum.worker.huggingface.resuming import describe_entry
from tests.frameworks.small_trainers import build, node  # noqa: F401

BEST = {"eval_strategy": "steps", "eval_steps": 2, "load_best_model_at_end": True}
BEST |= {"metric_for_best_model": "score", "metrics": lambda _: {"score": 1}}
SHORT = {"max_steps": 8, "save_steps": 2, "save_total_limit": 1}


def list_steps():
    return sorted(int(path.name.split("-")[-1]) for path in Path("run").glob("*checkpoint-*"))


def train_and_rescue(**options):
    """Stop at step 7, and save it as a survivor does."""

    class Rescue(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step == 7:
                state.stateful_callbacks["gradsum"] = describe_entry(trainer, is_planned=False)
                trainer.elastic_run.saver._write_alone(Path("scratch"))
                trainer.elastic_run.saver._move_in(Path("scratch/checkpoint-7"), (7, 0))
                raise InterruptedError

    with pytest.raises(InterruptedError):
        (trainer := build(False, Rescue(), **SHORT | options)).train()


def test_the_class_adds_no_name_that_a_subclass_may_have():
    stock, own = (build(is_stock, **SHORT) for is_stock in (True, False))
    for trainer in stock, own:
        trainer.train()
        trainer.save_model()
    private = "_gradsum_", "_ElasticTrainer__", "_SavingTrainer__", "__"
    added = {name for name in set(dir(own)) - set(dir(stock)) if not name.startswith(private)}
    assert added == {"elastic_run", "elastic_workers", "leadership"}  # as in 0.5.0


@pytest.mark.parametrize("options", [{}, BEST])
def test_methods_and_callbacks_see_the_given_arguments(options):
    def watch(owner, names):
        def override(name):
            def method(*args, **kwargs):
                seen.add(name)
                assert {key: getattr(like.args, key) for key in given} == given, name
                return getattr(owner, name)(*args, **kwargs)

            return method

        return type("Watching", (owner,), {name: override(name) for name in names})

    train_and_rescue(**options)
    seen, given, like = set(), {}, build(True, eval_on_start=True, **SHORT | options)
    words = "save", "load_", "log", "evaluat", "output_dir", "compute_loss", "_step", "push"
    methods = [name for name in vars(Trainer) if any(word in name for word in words)]
    trainer = elastic(watch(Trainer, methods), workers=1)(
        *(like.model, like.args, like.data_collator, like.train_dataset, like.eval_dataset),
        compute_metrics=like.compute_metrics,
    )
    trainer.add_callback(watch(TrainerCallback, [n for n in dir(TrainerCallback) if "on_" in n]))
    given |= {key: getattr(like.args, key) for key in (*like.args.to_dict(), "should_save")}
    trainer.train(True)
    assert {"_save_optimizer_and_scheduler", "on_epoch_begin", "on_train_end"} <= seen
    assert list_steps() == ([2] if options else [8])


@pytest.mark.parametrize("is_rank_late", [False, True])
def test_a_scripts_own_rotation_runs_once_for_each_save(monkeypatch, is_rank_late):
    def keep_milestones(output_dir, save_total_limit, **_):
        calls.append((output_dir, save_total_limit))
        for step in list_steps()[:-save_total_limit]:
            if step % 4:
                shutil.rmtree(f"run/checkpoint-{step}")

    calls = []
    monkeypatch.setattr(transformers.trainer, "rotate_checkpoints", keep_milestones)
    monkeypatch.setattr(
        Trainer, "_save_rng_state", lambda _, at: Path(at, "rng_state_0.pth").touch()
    )
    monkeypatch.setattr(NodeStore, "wait_for_marks", lambda *_: not is_rank_late)
    train_and_rescue()
    assert (list_steps(), calls) == ([4, 7], [("run", 1)] * 4)


def test_an_evicted_node_deletes_nothing(monkeypatch):
    monkeypatch.setattr(RunTracker, "may_delete", lambda _: False)
    Path("run/_saving-2-0").mkdir(parents=True)
    train_and_rescue(**BEST)
    build(False, **SHORT | BEST).train(True)
    assert list_steps() == [2, 4, 6, 7, 8] and Path("run/_saving-2-0").exists()


@pytest.mark.parametrize(
    ("is_refused", "is_cut"), [(Path.is_dir, False), (Path.exists, False), (Path.is_dir, True)]
)
def test_a_survivors_save_on_a_bucket_is_resumed_only_if_whole(monkeypatch, is_refused, is_cut):
    def rename(source, target):
        if is_refused(source) and "checkpoint-7" in source.parts:
            raise OSError(errno.ENOSYS, "Function not implemented")
        os.replace(source, target)

    def move_file(source, target, move=replacing.move_file):
        if is_cut and source.name == "training_args.bin":  # the last one before the state
            raise InterruptedError
        move(source, target)

    (whole := build(False, output_dir="whole", **SHORT)).train()
    monkeypatch.setattr(Path, "rename", rename)
    monkeypatch.setattr(Path, "replace", rename)
    monkeypatch.setattr(replacing, "move_file", move_file)
    Path("run/checkpoint-7").mkdir(parents=True)
    for name in "model.safetensors", "rng_state_5.pth":  # of a writer that was lost
        Path("run/checkpoint-7", name).touch()
    train_and_rescue(save_total_limit=None)
    (trainer := build(False, **SHORT)).train(True)
    assert [step for step, _ in trainer.steps.rates] == ([7, 8] if is_cut else [8])
    assert trainer.model.weight.item() == whole.model.weight.item()


def test_a_subclass_with_its_own_ending_keeps_a_disk_that_lacks_the_best_checkpoint():
    class Ending(Trainer):
        def _finalize_training(self, *args, **kwargs):
            self.state.best_model_checkpoint = "on another disk"
            output = super()._finalize_training(*args, **kwargs)
            would_delete.append(self.args.should_save and self.args.save_total_limit == 1)
            return output

    would_delete, like = [], build(True, **SHORT | {"save_total_limit": 1})
    elastic(Ending, workers=1)(
        like.model, like.args, like.data_collator, like.train_dataset, like.eval_dataset
    ).train()
    assert would_delete == [False] and list_steps() == [8] and like.args.save_total_limit == 1
