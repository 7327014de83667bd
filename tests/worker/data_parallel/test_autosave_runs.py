"""Which checkpoint ``State.autosave`` resumes, and which it keeps, in a process that is alone."""

import contextlib
import errno
import itertools
import logging
import os
import shutil

import pytest
import torch
import torch.distributed.checkpoint as dcp

import gradsum
import gradsum.strict
from gradsum.settings.node_files import CREATED, FAILOVER_VARIABLE
from gradsum.system import durability
from gradsum.system.run_notes import RETURNED, VARIABLE, Identity, RunNotes
from gradsum.worker.elastic.checkpoint import autosave_files, storage
from gradsum.worker.elastic.run_tracker import RunTracker
from tests.promises.models import flatten, make_mlp
from tests.samples.v0_6_0 import make_loop

UNFINISHED = "gradsum-step-8-epoch-0"


def train(directory, steps=10, seed=0, **settings):
    """Return the first step, the validated steps and the weights."""
    gradsum.init(**settings)
    try:
        first, state = make_loop.train_loop(directory, seed, steps)
        return first, state.validated, flatten(state.model).tolist()
    finally:
        gradsum.shutdown()


@pytest.fixture(autouse=True)
def _capture_log(caplog, monkeypatch):
    """``init`` would stop the records on their way to the root logger."""
    logger = logging.getLogger("gradsum.worker")
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    monkeypatch.setattr(logger, "propagate", False)


@pytest.fixture
def sample(tmp_path):
    """A directory of release 0.6.0, with the regular steps 3 and 6, and an unfinished step 8."""
    return shutil.copytree(make_loop.FOLDER, tmp_path / "sample")


@pytest.fixture
def start(tmp_path):
    """Like ``train``, but each call is the next start under one launcher."""
    notes, count = RunNotes.create([str(tmp_path / "notes")]), itertools.count()

    def start_again(*arguments):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(VARIABLE, notes.variables[VARIABLE])
            patch.setenv("GRADSUM_NODE", str(tmp_path / f"node-{next(count)}"))
            return train(*arguments)

    return start_again


def list_steps(directory):
    return [each.position[0] for each in autosave_files.list_saves(directory) if each.is_readable]


def test_the_sample_resumes_before_its_unfinished_step(sample, tmp_path, caplog):
    weights = pytest.approx(train(tmp_path / "whole")[2], abs=1e-6)
    assert train(sample, seed=1) == (6, [7], weights)
    assert f"state.autosave('{sample}/_kept-1')" in caplog.text
    assert "counts as complete" not in caplog.text and "unrelated" not in caplog.text
    assert train(sample / "_kept-1", seed=1) == (8, [], weights)
    assert "step 7 counts as complete" in caplog.text


@pytest.mark.parametrize("strict", [False, True])
def test_a_failover_resumes_the_newest_save(sample, monkeypatch, strict):
    monkeypatch.setenv(FAILOVER_VARIABLE, "1")
    assert train(sample, strict=strict)[0] == 8


def test_an_unfinished_save_is_resumed_if_the_others_turn_out_damaged(sample):
    for file in sample.glob("*.distcp*"):
        file.write_bytes(bytes(1000) + file.read_bytes()[1000:])
    assert list_steps(sample) == [8, 6, 3]
    assert train(sample)[0] == 8


def test_a_replacement_that_is_left_alone_warns_and_resumes_no_other_run(
    sample, start, tmp_path, caplog
):
    RunNotes([str(tmp_path / "notes")]).write_identity(Identity("ours", is_founder=False))
    assert start(sample)[0] == 0 and list_steps(sample / "_kept-1") == [8, 6, 3]
    assert "no machine has a whole checkpoint of its run" in caplog.text


def test_checkpoints_that_cannot_be_moved_are_named_and_not_resumed(
    sample, start, tmp_path, caplog, monkeypatch
):
    def refuse(*_):
        raise OSError(errno.ENOTSUP, "no renames")

    monkeypatch.setattr(autosave_files, "move_saves", refuse)
    RunNotes([str(tmp_path / "notes")]).write_identity(Identity("ours", is_founder=False))
    assert start(sample) == train(tmp_path / "whole")
    assert f"copy them out of {sample}" in caplog.text


def test_going_back_does_not_lead_into_another_run(sample, tmp_path, caplog):
    train(other := tmp_path / "other", 7, seed=1)
    (sample / UNFINISHED).rename(other / UNFINISHED)
    assert train(other, strict=True)[0] == 8
    assert "the disks hold unrelated runs" in caplog.text


def test_a_survivors_save_names_the_way_back_to_the_regular_checkpoint(tmp_path, caplog):
    train(saved := tmp_path / "saved", 3)
    train(later := shutil.copytree(saved, tmp_path / "later"), 5)
    later.rename(saved / "gradsum-step-5-epoch-0")
    assert train(saved, 5)[0] == 5
    advice = f"SURVIVOR_SAVES=0, a job resumes the regular checkpoint instead, step 3 in {saved}"
    assert advice in caplog.text
    assert train(saved, survivor_saves=False)[0] == 3
    assert list_steps(saved / "_kept-1") == [5]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_load_checkpoint_goes_back_only_if_it_resumes_a_state(sample, monkeypatch):
    def load_weights(directory):
        gradsum.load_checkpoint(directory, model := make_mlp(1))
        return flatten(model).tolist()

    dcp.load({"model": (regular := make_mlp(1))}, checkpoint_id=sample)
    assert load_weights(sample) == load_weights(sample / UNFINISHED) != flatten(regular).tolist()
    gradsum.init()
    try:
        state = make_loop.build_state(1)
        gradsum.load_checkpoint(sample, state.model, state.optimizer, state=state)
    finally:
        gradsum.shutdown()
    assert state.step == 6
    monkeypatch.setenv("GRADSUM_SURVIVOR_SAVES", "0")
    assert load_weights(sample) == flatten(regular).tolist()


def test_only_a_first_launch_warns_that_no_step_is_left(tmp_path, start, caplog):
    assert [start(tmp_path)[0], start(tmp_path)[0]] == [0, 10]
    assert "no step is left" not in caplog.text
    assert train(tmp_path, strict=True)[0] == 10
    assert "no step is left" in caplog.text


def test_a_restart_resumes_the_checkpoint_without_a_stamp_that_it_began_from(tmp_path, start):
    gradsum.init()
    state = make_loop.build_state(0)
    state.step = 5
    gradsum.save_checkpoint(tmp_path, state.model, state.optimizer, state=state)
    gradsum.shutdown()
    assert [start(tmp_path, steps)[0] for steps in (5, 6, 10)] == [5, 5, 6]
    assert not list(tmp_path.glob("_kept-*"))


@pytest.mark.parametrize(("age", "first"), [(-10, 5), (10, 0)])
def test_a_restart_resumes_a_save_without_a_stamp_if_its_script_has_just_made_it(
    tmp_path, start, age, first
):
    start(saved := tmp_path / "saved", 3)
    shutil.rmtree(saved)
    gradsum.init()
    state = make_loop.build_state(0)
    state.step = 5
    gradsum.save_checkpoint(saved, state.model, state.optimizer, state=state)
    gradsum.shutdown()
    (node := tmp_path / "node-1").mkdir()
    (node / CREATED).touch()
    os.utime(node / CREATED, 2 * ((saved / ".metadata").stat().st_mtime + age,))
    assert start(saved)[0] == first


def test_a_restart_falls_back_to_the_backup_of_a_damaged_save_of_0_5(tmp_path, start):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RunTracker, "stamp", None)
        train(saved := tmp_path / "saved", 6)
    assert [each.checkpoint.stamp for each in autosave_files.list_saves(saved)] == [None, None]
    assert start(saved, 6)[0] == 6
    os.truncate(next(saved.glob("*.distcp")), 10)
    assert start(saved) == (3, *train(tmp_path / "whole")[1:])


def test_a_restart_resumes_what_its_script_has_saved_by_hand_before_the_crash(tmp_path, start):
    for number, seconds in enumerate((1, 2**32)):
        (node := tmp_path / f"node-{number}").mkdir()
        (node / CREATED).touch()
        os.utime(node / CREATED, (seconds, seconds))
    start(saved := tmp_path / "saved", 3)
    gradsum.init()
    state = make_loop.build_state(0)
    state.step = 8
    gradsum.save_checkpoint(saved, state.model, state.optimizer, state=state)
    gradsum.shutdown()
    assert start(saved)[0] == 8 and not list(saved.glob("_kept-*"))


def test_a_restart_resumes_each_model_that_its_script_copies_into_place(tmp_path, start):
    for step in 4, 5:
        train(tmp_path / f"input-{step}", step, seed=step)
    saved = shutil.copytree(tmp_path / "input-4", tmp_path / "saved")
    assert start(saved, 4)[0] == 4
    shutil.rmtree(saved)
    shutil.copytree(tmp_path / "input-5", saved)
    (node := tmp_path / "node-1").mkdir()
    (node / CREATED).touch()
    os.utime(node / CREATED, 2 * ((saved / ".metadata").stat().st_ctime - 0.001,))
    assert [start(saved, 5)[0], start(saved, 5)[0]] == [5, 5]
    assert not list(saved.glob("_kept-*"))


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_restart_that_finds_only_another_run_begins_anew(tmp_path, start, caplog, is_damaged):
    expected = start(saved := tmp_path / "saved")
    shutil.rmtree(saved)
    train(saved, 20, seed=1)
    for index in saved.glob(".metadata*") if is_damaged else ():
        index.write_text("damaged")
    files = {file.name: file.read_bytes() for file in saved.iterdir()}
    assert start(saved) == expected
    assert "no machine has a whole checkpoint of its run" in caplog.text
    assert {file.name: file.read_bytes() for file in saved.glob("_kept-1/*")} == files


@pytest.mark.parametrize("pattern", ["*.distcp", ".metadata"])
def test_a_restart_keeps_its_only_save_if_that_is_unreadable(tmp_path, start, caplog, pattern):
    start(saved := tmp_path / "saved", 3)
    os.truncate(next(saved.glob(pattern)), 10)
    files = {file.name: file.read_bytes() for file in saved.iterdir()}
    assert start(saved) == train(tmp_path / "whole")
    assert "no machine has a whole checkpoint of its run" in caplog.text
    assert {file.name: file.read_bytes() for file in saved.glob("_kept-1/*")} == files


def test_the_save_before_the_last_stays_when_the_last_is_set_aside(tmp_path, start):
    start(tmp_path, 6)
    train(tmp_path, 7)  # another launch has continued it meanwhile
    assert [start(tmp_path, 6)[0], start(tmp_path)[0]] == [6, 6]
    assert list_steps(tmp_path / "_kept-1") == [7]


class PowerLoss(BaseException):
    pass


def move_until_lost(directory, names, changes, has_links):
    """Move checkpoints, and return False if that takes more than some changes of a directory."""
    count = itertools.count()

    def guard(function):
        def call(*arguments, **options):
            if next(count) >= changes:
                raise PowerLoss
            if function.__name__ == "link" and not has_links:
                raise OSError(errno.ENOTSUP, "no hard links")
            return function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in "link", "unlink", "rename", "replace":
            patch.setattr(os, name, guard(getattr(os, name)))
        try:
            autosave_files.move_saves(directory, [directory / n for n in names], directory / "kept")
        except PowerLoss:
            return False
    return True


@pytest.mark.parametrize("has_links", [False, True])
@pytest.mark.parametrize("moved", [[6], [3], [8, 6, 3]], ids=str)
def test_an_interrupted_move_loses_nothing(tmp_path, moved, has_links):
    names = {8: UNFINISHED, 6: "", 3: ".metadata.previous"}
    for changes in itertools.count():
        directory = shutil.copytree(make_loop.FOLDER, tmp_path / str(changes))
        (directory / "kept").mkdir()
        is_done = move_until_lost(directory, map(names.get, moved), changes, has_links)
        left, kept = list_steps(directory), list_steps(directory / "kept")
        assert {*left, *kept} == names.keys() and {*left, *moved} == names.keys()
        if is_done:
            break
    assert changes > 2 and kept == moved and len(left + kept) == 3


def test_a_resumed_state_fills_the_variables_of_the_script(tmp_path):
    for steps in 2, 4:
        gradsum.init()
        state = gradsum.State(model=torch.nn.Linear(1, 1), history=(history := []))
        state.autosave(tmp_path)
        history.extend(state.steps(steps))
        gradsum.shutdown()
    assert history == [0, 1, 2, 3]


@pytest.mark.parametrize(("scope", "first"), [("", 6), ("elsewhere", 0)])
def test_a_machine_that_has_returned_offers_the_disk_of_its_record(
    sample, start, tmp_path, scope, first
):
    notes = RunNotes([str(tmp_path / "notes")])
    notes.write_identity(Identity("ours", is_founder=False))
    notes.write_value(RETURNED, ["ours", str(tmp_path / scope)])
    assert start(sample)[0] == first


def interrupt(*_):
    raise InterruptedError


def test_a_restart_names_both_directories_unless_it_skips_a_stage(
    start, tmp_path, monkeypatch, caplog
):
    strict_errors = []
    monkeypatch.setattr(gradsum.strict, "fail_if_strict", strict_errors.append)
    start(tmp_path / "ended")
    with monkeypatch.context() as patch, pytest.raises(InterruptedError):
        patch.setattr(make_loop, "lose_service", interrupt)
        start(tmp_path / "old")
    assert "although this run has saved" not in caplog.text
    assert start(tmp_path / "new")[0] == 0
    text = f"in {tmp_path}/new, although this run has saved step 6 in {tmp_path}/old."
    assert text in caplog.text
    assert not strict_errors, "a sweep may skip a crashed trial"


def test_a_restart_may_skip_a_stage_that_has_stopped_early(start, tmp_path, monkeypatch, caplog):
    def stop_early(directory, seed, steps):
        state = make_loop.build_state(seed)
        state.autosave(directory, every=1)
        for step in state.steps(steps):
            if step == 3:
                break
            state.optimizer.step()
        return 0, state

    monkeypatch.setattr(make_loop, "train_loop", stop_early)
    monkeypatch.delattr("sys.last_value", raising=False)  # of an earlier test
    start(tmp_path / "first"), start(tmp_path / "second")
    assert list_steps(tmp_path / "first")[0] == 3 and "restarts at step 0" not in caplog.text


def test_a_save_arrives_without_renaming_a_directory_and_counts_only_when_whole(
    sample, tmp_path, monkeypatch
):
    (bucket := tmp_path / "bucket").mkdir()
    monkeypatch.setattr(type(bucket), "rename", interrupt)
    with monkeypatch.context() as patch, pytest.raises(InterruptedError):
        patch.setattr(autosave_files, "_copy_file", interrupt)
        autosave_files.move_folder(sample / UNFINISHED, bucket / UNFINISHED)
    assert autosave_files.list_saves(bucket) == [] and list_steps(sample) == [8, 6, 3]
    half = shutil.copytree(bucket, tmp_path / "half")
    assert train(half)[0] == 0 and not (half / UNFINISHED).exists()
    autosave_files.move_folder(sample / UNFINISHED, bucket / UNFINISHED)
    assert train(bucket)[0] == 8 and not (sample / UNFINISHED).exists()


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_process_that_wakes_within_a_commit_leaves_the_later_saves(
    tmp_path, monkeypatch, is_committed
):
    def save(step):
        path = storage.get_data_path(tmp_path, str(step), 0)
        offset = storage.write_items(path, [storage.Item([("step",)], step)], [])
        storage.commit(tmp_path, str(step), {0: offset}, True)

    def sleep(_):
        patch.undo()
        save(3)
        save(4)

    save(1)
    with monkeypatch.context() as patch, contextlib.suppress(FileNotFoundError):
        patch.setattr(durability if is_committed else storage, "sync_directory", sleep)
        save(2)
    assert [storage.Reader(tmp_path, s).read(("step",)) for s in ("", storage.PREVIOUS)] == [4, 3]


def test_only_a_new_launch_changes_a_first_value(tmp_path, start, monkeypatch):
    seeds = iter(range(3))

    def resume_seed(directory, seed, steps):
        state = gradsum.State(model=make_mlp(0), validated=next(seeds))
        state.autosave(directory)
        list(state.steps(state.step + 1))
        return 0, state

    monkeypatch.setattr(make_loop, "train_loop", resume_seed)
    folder = tmp_path / "checkpoint"
    assert [start(folder)[1], start(folder)[1], train(folder)[1]] == [0, 0, 2]
