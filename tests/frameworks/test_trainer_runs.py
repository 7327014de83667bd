"""An elastic Trainer stays in its run and destroys no work, in one process."""

import errno
import json
import logging
import os
import re
import shutil
from pathlib import Path

import pytest
import torch
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

import gradsum.strict
from gradsum.system.run_notes import Identity
from gradsum.worker.elastic.run_tracker import RunTracker, encode_checkpoint
from gradsum.worker.huggingface import starting
from gradsum.worker.huggingface.disk import describe_checkpoint
from gradsum.worker.huggingface.integrity import compute_fingerprint
from gradsum.worker.huggingface.resuming import describe_entry
from tests.frameworks.small_trainers import Launcher, build, node  # noqa: F401
from tests.promises.models import flatten
from tests.samples.v0_4_0 import make_trainer
from tests.samples.v0_6_0.make_trainer import SAMPLE


class At(TrainerCallback):
    def __init__(self, step, action):
        self._call = lambda now: now == step and action()

    def on_step_begin(self, args, state, control, **_):
        self._call(state.global_step)


def interrupt(*_, **__):
    raise InterruptedError


def train_until(step, wanted, **options):
    with pytest.raises(InterruptedError):
        build(False, At(step, interrupt), **options).train(wanted)


def train(wanted, is_stock=False, **options):
    """Return the number of steps taken, and the weight."""
    (trainer := build(is_stock, **options)).train(wanted)
    trainer.save_model()
    return len(trainer.steps.rates), trainer.model.weight.item()


def read_files(folder):
    files = filter(Path.is_file, Path(folder).rglob("*"))
    return {path.relative_to(folder): path.read_bytes() for path in files}


def list_folders(folder):
    return sorted(path.name for path in Path(folder).iterdir() if path.is_dir())


OTHER = {"max_steps": 40, "save_steps": 20, "learning_rate": 0.5}


def bring_other_experiment(monkeypatch):
    """Copy the directory "other" into "run", and fail for any warning that strict would raise."""
    shutil.copytree("other", "run", dirs_exist_ok=True)
    os.utime("run/model.safetensors", (1, 1))
    monkeypatch.setattr(gradsum.strict, "fail_if_strict", pytest.fail)


@pytest.mark.parametrize("is_stock", [False, True])
@pytest.mark.parametrize(
    ("form", "failover"),
    [(True, True), (True, False), ("last", True), ("last", False), (None, True)],
)
def test_a_restart_keeps_another_experiment_apart(
    monkeypatch, tmp_path, caplog, form, failover, is_stock
):
    _, expected = train(None, output_dir="whole")
    _, other = train(None, is_stock, output_dir="other", **OTHER)
    launcher = Launcher(monkeypatch, tmp_path, failover)
    train_until(10, None if form == "last" else form)
    bring_other_experiment(monkeypatch)
    launcher.restart()
    wanted = get_last_checkpoint("run") if form == "last" else form
    assert train(wanted, save_total_limit=1) == (16, expected)
    assert list_folders("run") == ["_kept-1", "checkpoint-24"]
    assert read_files("run/_kept-1") == read_files("other")
    (kept,) = re.findall(r"output_dir='(.*)' and resume_from_checkpoint=True", caplog.text)
    Launcher(monkeypatch, tmp_path, failover)
    assert "no step is left" not in caplog.text
    assert train(True, output_dir=kept, **OTHER) == (0, other)
    assert "no step is left" in caplog.text


def test_a_restart_that_finds_only_other_checkpoints_warns(monkeypatch, tmp_path, caplog):
    expected = train(None, output_dir="whole")
    train(None, output_dir="other", **OTHER)
    for step, text in {7: '{"glo', 8: "", 9: '{"stateful_callbacks": [1]}', "best": ""}.items():
        shutil.copytree("other/checkpoint-20", f"other/checkpoint-{step}")
        Path(f"other/checkpoint-{step}/trainer_state.json").write_text(text)
    launcher = Launcher(monkeypatch, tmp_path)
    train_until(3, True)
    bring_other_experiment(monkeypatch)
    launcher.restart()
    assert train(True, save_total_limit=1) == expected
    assert "no node has a checkpoint of this run" in caplog.text
    assert read_files("run/_kept-1") == read_files("other")


def test_a_first_launch_takes_the_newest_and_warns_of_unrelated_runs(monkeypatch, caplog):
    _, other = train(None, output_dir="other", **OTHER)
    train_until(10, True)
    train(True)
    assert "unrelated" not in caplog.text
    bring_other_experiment(monkeypatch)
    assert train(True) == (0, other)
    assert "unrelated runs" in caplog.text and "_kept-1" not in list_folders("run")


@pytest.mark.parametrize("is_founder", [True, False])
def test_a_failover_returns_to_a_named_checkpoint_until_it_has_saved(
    monkeypatch, tmp_path, is_founder
):
    train(None, True, output_dir="base")
    _, expected = train(wanted := "base/checkpoint-8", output_dir="whole")
    launcher = Launcher(monkeypatch, tmp_path)
    launcher.notes.write_identity(Identity("run", is_founder))
    for step in 10, 18:
        train_until(step, wanted)
        launcher.restart()
    assert describe_checkpoint("run/checkpoint-16").stamp.history[0].start == (8, 0)
    assert train(wanted) == (8, expected)


@pytest.mark.parametrize(("rate", "steps"), [(0.1, 8), (0.5, 24)])
def test_a_restart_resumes_a_disks_own_save_of_the_first_step_only_if_it_is_equal(
    monkeypatch, tmp_path, rate, steps
):
    """Two nodes have step 16 of 0.5, from one base. The first is lost, and this is the second."""

    def add_offer(client, _, tag, own):
        weights = compute_fingerprint(Path(first.path), weights_only=True)
        return {-1: starting.Offer(*own)._replace(weights=weights), 0: own}

    def add_source(tracker, offers, position):
        source = {"source": encode_checkpoint(first), "fit": [True, True, 16, 0], "is_equal": True}
        adopt_offers(tracker, [offers[0] | source, *offers], position)

    with monkeypatch.context() as patch:
        patch.setattr(RunTracker, "stamp", None)
        train_until(9, None, output_dir="base", save_only_model=True)
        for name, lr in ("first", 0.1), ("run", rate):
            train_until(17, "base/checkpoint-8", output_dir=name, learning_rate=lr)
    first, adopt_offers = describe_checkpoint("first/checkpoint-16"), RunTracker._adopt_offers
    assert first.key != describe_checkpoint("run/checkpoint-16").key
    launcher = Launcher(monkeypatch, tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(starting, "gather_nodes", add_offer)
        patch.setattr(RunTracker, "_adopt_offers", add_source)
        train_until(18, True)
    launcher.restart()
    assert train(True)[0] == steps


def test_stock_checkpoints_with_the_same_state_differ_by_their_weights():
    for name, rate in ("a", 0.1), ("b", 0.2):
        train(None, True, output_dir=name, learning_rate=rate, max_steps=8)
    shutil.copytree("a", "c")
    shutil.copy("a/checkpoint-8/trainer_state.json", "b/checkpoint-8")
    a, b, c = (describe_checkpoint(f"{name}/checkpoint-8").key for name in "abc")
    assert a == c != b


@pytest.mark.parametrize(
    ("wanted", "second", "limit"),
    [
        (None, "next", 1),
        (True, "run", None),
        (True, "run", 1),
        (None, "run", None),
        (None, "run", 1),
    ],
)
def test_each_call_continues_the_newest_of_its_directory(
    monkeypatch, tmp_path, wanted, second, limit
):
    options = {"max_steps": 40, "output_dir": second, "save_total_limit": limit}
    _, first = train(True, output_dir="whole")
    _, last = train(wanted, **options | {"output_dir": "whole"})
    launcher = Launcher(monkeypatch, tmp_path)
    train(True, save_total_limit=limit)
    train_until(34, wanted, **options)
    newest = read_files(f"{second}/checkpoint-32")
    launcher.restart()
    taken, weight = train(True, save_total_limit=limit)
    assert taken == 0 and (weight == first) == (second == "next")
    assert list(map(read_files, Path(second).rglob("checkpoint-32"))) == [newest]
    assert train(wanted, **options) == (8, last)


@pytest.mark.parametrize("by_path", [False, True])
def test_a_restarted_script_may_skip_the_calls_that_it_has_finished(monkeypatch, tmp_path, by_path):
    launcher = Launcher(monkeypatch, tmp_path, failover=False)
    _, expected = train(True, output_dir="first")
    train_until(18, True)
    launcher.restart()
    assert train(get_last_checkpoint("run") if by_path else True) == (8, expected)


@pytest.mark.parametrize(("folder", "wanted"), [("warm", "warm/checkpoint-8"), ("run", True)])
def test_a_restart_resumes_what_the_script_has_just_saved(monkeypatch, tmp_path, folder, wanted):
    launcher = Launcher(monkeypatch, tmp_path, failover=False)
    train(None, True, output_dir=folder, max_steps=8, learning_rate=0.5)
    train_until(10, wanted)
    launcher.restart()
    train(None, True, output_dir=folder, max_steps=8)
    assert train(wanted)[0] == 16 and "_kept-1" not in list_folders("run")


def test_a_script_that_starts_over_finds_its_own_copies_in_place(monkeypatch, tmp_path):
    launcher = Launcher(monkeypatch, tmp_path, failover=False)
    train_until(10, None)
    shutil.copytree("run/checkpoint-8", "run/checkpoint-best")
    for _ in range(2):
        launcher.restart()
        train_until(10, None)
    assert list_folders("run") == ["checkpoint-8", "checkpoint-best"]


@pytest.mark.parametrize("is_rebooted", [False, True])
def test_a_restart_leaves_what_a_callback_has_saved_before_the_crash(
    monkeypatch, tmp_path, is_rebooted
):
    def save_best():
        trainer.save_model("run/checkpoint-best")
        trainer.state.save_to_json("run/checkpoint-best/trainer_state.json")

    launcher = Launcher(monkeypatch, tmp_path, failover=False)
    with pytest.raises(InterruptedError):
        (trainer := build(False, At(3, save_best), At(10, interrupt))).train(True)
    best = read_files("run/checkpoint-best")
    if is_rebooted:
        identity = Identity(launcher.notes.read_identity().run, is_founder=False)
        Launcher(monkeypatch, tmp_path).notes.write_identity(identity)
    launcher.restart()
    assert train(True)[0] == 16
    assert read_files("run/checkpoint-best") == best and "_kept-1" not in list_folders("run")


def test_a_restart_leaves_stock_checkpoints_that_the_script_has_pruned(monkeypatch, tmp_path):
    train(None, True, max_steps=8)
    launcher = Launcher(monkeypatch, tmp_path, failover=False)
    train_until(18, True)
    os.remove("run/checkpoint-8/optimizer.pt")
    launcher.restart()
    assert train(True)[0] == 8
    assert list_folders("run") == ["checkpoint-16", "checkpoint-24", "checkpoint-8"]


def test_a_restart_may_go_back_before_the_stock_checkpoint_that_it_began_from(
    monkeypatch, tmp_path
):
    train(None, True, max_steps=16)
    launcher = Launcher(monkeypatch, tmp_path, failover=False)
    train_until(18, True)
    launcher.restart()
    assert train("run/checkpoint-8")[0] == 16


def test_a_subclass_sees_the_rotation_of_a_stock_trainer():
    class Copying(Trainer):
        def save_model(self, *args, **kwargs):
            seen.append(self.args.save_total_limit)
            super().save_model(*args, **kwargs)

        def _save_checkpoint(self, *args, **kwargs):
            super()._save_checkpoint(*args, **kwargs)
            seen.append(list_folders("run"))
            Path(f"run/checkpoint-{self.state.global_step}-ema").mkdir()

    seen, like = [], build(True, max_steps=16, save_total_limit=1)
    elastic = gradsum.huggingface.elastic(Copying)
    elastic(like.model, like.args, like.data_collator, like.train_dataset).train()
    assert seen == [1, ["checkpoint-8"], 1, ["checkpoint-16"]]
    assert list_folders("run") == ["checkpoint-16", "checkpoint-16-ema"]


def test_a_later_checkpoint_of_an_earlier_launch_is_not_the_newest():
    train(None)
    found = []
    looks = [At(n, lambda: found.append(trainer.elastic_run.saver.find_newest())) for n in (9, 17)]
    (trainer := build(False, *looks, save_steps=100)).train("run/checkpoint-8")
    assert found[0] == (8, 0) and found[1] < (24, 0)


def test_kept_checkpoints_find_their_own_best_model():
    options = {"eval_strategy": "steps", "eval_steps": 8, "load_best_model_at_end": True}
    options |= {"metric_for_best_model": "score", "metrics": lambda _: {"score": 1}}
    _, best = train(None, **options)
    os.rename("run", "kept")
    assert train(None, learning_rate=0.5, **options)[1] != best
    assert train(True, output_dir="kept", **options) == (0, best)


def test_a_best_model_that_was_set_aside_is_loaded_and_no_other_of_its_name():
    options = {"eval_strategy": "steps", "eval_steps": 8, "load_best_model_at_end": True}
    options |= {"metric_for_best_model": "score", "metrics": lambda _: {"score": 1}}
    _, best = train(None, True, max_steps=16, **options)
    assert train(None, True, output_dir="run/_kept-1", learning_rate=0.5, max_steps=8)[1] != best
    os.renames("run/checkpoint-8", "run/_kept-2/checkpoint-8")
    assert train(True, **options) == (8, best)


@pytest.mark.parametrize("is_rescue", [False, True])
def test_a_checkpoint_is_synced_before_an_older_one_is_deleted(monkeypatch, is_rescue):
    synced, deleted, remove = set(), [], shutil.rmtree

    def check_and_remove(path, **options):
        (new,) = set(Path("run").glob("checkpoint-*")) - {Path(path)}
        assert {each.resolve() for each in (*new.iterdir(), new, new.parent)} <= synced
        synced.clear()
        deleted.append(Path(path).name)
        remove(path, **options)

    def rescue():
        saver = trainer.elastic_run.saver
        trainer.state.stateful_callbacks["gradsum"]["step"] = 10
        saver._write_alone(Path("scratch"))
        saver._move_in(Path("scratch/checkpoint-10"), (10, 0))

    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(Path(f"/proc/self/fd/{fd}").resolve()))
    trainer = build(False, *[At(10, rescue)] * is_rescue, save_total_limit=1)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", check_and_remove)
        trainer.train()
    assert deleted == ["checkpoint-8", *["checkpoint-10"] * is_rescue, "checkpoint-16"]
    saved = torch.load("run/checkpoint-24/training_args.bin", weights_only=False)
    assert saved.save_total_limit == trainer.args.save_total_limit == 1


def test_a_sync_that_fails_deletes_nothing_unless_it_is_unsupported(monkeypatch):
    def fail(_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fail)
    code = errno.EINVAL
    train_until(18, None, save_total_limit=1)
    assert list_folders("run") == ["checkpoint-16"]
    code = errno.EIO
    with pytest.raises(OSError, match="Input/output"):
        train(True, save_total_limit=1)
    assert "checkpoint-16" in list_folders("run")


@pytest.mark.parametrize("wanted", [True, "run/checkpoint-8"])
def test_a_step_that_is_saved_again_survives_a_crash_in_that_save(monkeypatch, wanted):
    def save_again():
        with monkeypatch.context() as patch:
            patch.setattr(Trainer, "_save_rng_state", interrupt)
            trainer._save_checkpoint(trainer.model, None)

    _, expected = train(None, output_dir="whole")
    with pytest.raises(InterruptedError):
        (trainer := build(False, At(8, save_again))).train()
    assert train(wanted, save_total_limit=1) == (16, expected)
    assert list_folders("run") == ["checkpoint-24"]


def test_the_remedy_for_a_deleted_optimizer_works(caplog):
    train_until(17, None)
    for name in "optimizer.pt", "scheduler.pt":
        Path("run/checkpoint-16", name).unlink()
    train_until(9, True)
    (path,) = re.findall(r"on purpose, pass resume_from_checkpoint='(.*)'", caplog.text)
    (trainer := build(False, learning_rate=0.001, lr_scheduler_type="constant")).train(path)
    assert trainer.steps.rates[0] == (17, 0.001)


def test_the_remedies_for_a_smaller_batch_work(caplog):
    (whole := build(False, num_train_epochs=1)).train()
    options = {"size": 1, "num_train_epochs": 1, "output_dir": "next"}
    train("run/checkpoint-8", **options)
    assert "set max_steps=16, or keep" in caplog.text
    for remedy in {"max_steps": 16}, {"steps": 2}:
        (trainer := build(False, **options | remedy)).train("run/checkpoint-8")
        assert trainer.model.seen == whole.model.seen[32:]


def test_a_replacement_resumes_the_sample_of_release_0_6_0(monkeypatch, tmp_path):
    stamp = describe_checkpoint(shutil.copytree(SAMPLE, "run/checkpoint-6")).stamp
    assert stamp.stage == 1 and [each.start for each in stamp.history] == [(0, 0), (3, 0)]
    Launcher(monkeypatch, tmp_path).notes.write_identity(Identity(stamp.run, False))
    (trainer := make_trainer.build(seed=2)).train(True)
    expected = json.loads(make_trainer.EXPECTED.read_text())
    assert flatten(trainer.model).tolist() == pytest.approx(expected, abs=1e-5)


def test_a_resume_from_a_survivors_save_names_the_regular_checkpoint(caplog):
    def save():
        trainer.state.stateful_callbacks["gradsum"] = describe_entry(trainer, is_planned=False)
        Trainer._save_checkpoint(trainer, trainer.model, None)

    caplog.set_level(logging.INFO, "gradsum.worker")
    (trainer := build(False, At(10, save))).train()
    train("run/checkpoint-16")
    assert "survivor's save" not in caplog.text
    train("run/checkpoint-10")
    assert "run/checkpoint-10 is a survivor's save, which GRADSUM_SURVIVOR_SAVES=0" in caplog.text
    assert "the last regular checkpoint is run/checkpoint-8 of node 0" in caplog.text


@pytest.mark.parametrize(("wanted", "failover"), [(True, False), (None, True), (None, False)])
def test_a_restart_that_resumes_names_both_directories_unless_it_skips_a_stage(
    monkeypatch, tmp_path, caplog, wanted, failover
):
    launcher, strict_errors = Launcher(monkeypatch, tmp_path, failover), []
    monkeypatch.setattr(gradsum.strict, "fail_if_strict", strict_errors.append)
    train(wanted, output_dir="ended")
    launcher.restart()
    train_until(10, wanted, output_dir="old")
    launcher.restart()
    train_until(1, wanted, output_dir="new")
    text = (
        f"{Path('new').absolute()}, although this run has saved step 8 in {Path('old').absolute()}"
    )
    warnings = [each for each in caplog.messages if "although this run has saved" in each]
    assert [text in each for each in warnings] == [True] * bool(wanted or failover)
    assert not strict_errors, "a sweep may skip a crashed trial"


def test_a_loop_leaves_the_directory_to_a_run_that_has_gone_on_without_it(monkeypatch):
    state = gradsum.State(model=torch.nn.Linear(1, 1))
    state.autosave("loop", every=1)
    for step in state.steps(4):
        if step == 2:
            before = read_files("loop")
            monkeypatch.setattr(RunTracker, "is_left_behind", lambda _: True)
    assert before and read_files("loop") == before
