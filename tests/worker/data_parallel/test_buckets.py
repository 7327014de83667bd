"""Checkpoints on a bucket that renames nothing, in a process that is alone."""

import errno
import logging
import shutil

import pytest
import torch.distributed.checkpoint as dcp

import gradsum
from gradsum.worker.elastic.checkpoint import autosave_files, index_files
from gradsum.worker.elastic.checkpoint.index_files import list_numbered
from tests.promises.models import flatten, make_mlp
from tests.samples.bucket import make as make_bucket
from tests.samples.v0_6_0 import make_loop
from tests.support.bucket import MOUNTS, Bucket, read_files, write_files

UNFINISHED = "gradsum-step-8-epoch-0"
NAMES = {8: UNFINISHED, 6: "", 3: ".metadata.previous"}


def train(directory, steps=10, seed=0):
    """Return the first step and the weights."""
    gradsum.init()
    try:
        first, state = make_loop.train_loop(directory, seed, steps)
        return first, flatten(state.model).tolist()
    finally:
        gradsum.shutdown()


def list_steps(directory):
    return [each.position[0] for each in autosave_files.list_saves(directory) if each.is_readable]


def load_weights(directory):
    gradsum.load_checkpoint(directory, model := make_mlp(9))
    return flatten(model).tolist()


@pytest.fixture(autouse=True)
def _capture_log(caplog, monkeypatch):
    """``init`` would stop the records on their way to the root logger."""
    logger = logging.getLogger("gradsum.worker")
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    monkeypatch.setattr(logger, "propagate", False)


@pytest.mark.parametrize("stride", [5, pytest.param(1, marks=pytest.mark.long)])
@pytest.mark.parametrize("deletes", [True, False])
def test_a_kill_at_any_change_resumes_the_last_complete_save(tmp_path, caplog, deletes, stride):
    _, weights = train(tmp_path / "disk")
    with Bucket(tmp_path / "bucket", deletes=deletes, records=True) as bucket:
        assert train(bucket.root, 9)[0] == 0
    assert caplog.text.count("--allow-delete") == (not deletes)
    firsts = []
    for number, files in enumerate([*bucket.remains[::stride], bucket.remains[-1]]):
        with Bucket(write_files(tmp_path / str(number), files), deletes=deletes) as left:
            first, resumed = train(left.root, seed=1 if list_steps(left.root) else 0)
        assert resumed == weights and list_steps(left.root) == [10, 9]
        assert not deletes or len(read_files(left.root)) == 5, sorted(read_files(left.root))
        firsts.append(first)
    assert firsts == sorted(firsts) and set(firsts) == {0, 3, 6, 9}
    assert "skipping" not in caplog.text and "kept in" not in caplog.text


@pytest.mark.parametrize("stride", [5, pytest.param(1, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", ["express", "express with overwriting"])
def test_a_save_that_was_killed_is_repeated_on_s3_express(tmp_path, caplog, kind, stride):
    _, weights = train(tmp_path / "disk")
    with MOUNTS[kind](tmp_path / "bucket", records=True) as bucket:
        train(bucket.root, 9)
    firsts = []
    for number, files in enumerate([*bucket.remains[::stride], bucket.remains[-1]]):
        with MOUNTS[kind](write_files(tmp_path / str(number), files)) as left:
            first, resumed = train(left.root, seed=1 if list_steps(left.root) else 0)
        assert resumed == weights and list_steps(left.root) == [10, 9]
        firsts.append(first)
    assert firsts == sorted(firsts) and set(firsts) == {0, 3, 6, 9}
    assert "skipping" not in caplog.text and "kept in" not in caplog.text


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("code", [errno.ENOSYS, errno.EPERM, errno.EOPNOTSUPP, errno.EXDEV])
def test_save_checkpoint_replaces_a_checkpoint_or_leaves_it(tmp_path, code):
    old = make_mlp(1)
    new = make_mlp(2)
    gradsum.save_checkpoint(tmp_path / "bucket", old)  # in the layout of a disk
    with Bucket(tmp_path / "bucket", code=code, records=True) as bucket:
        gradsum.save_checkpoint(bucket.root, new)
    choices = [flatten(old).tolist(), flatten(new).tolist()]
    folders = [write_files(tmp_path / str(n), files) for n, files in enumerate(bucket.remains)]
    found = [choices.index(load_weights(folder)) for folder in folders]
    assert found == sorted(found) and set(found) == {0, 1} and len(bucket.remains[-1]) == 3
    dcp.load({"model": old}, checkpoint_id=bucket.root)
    assert flatten(old).tolist() == choices[1]


def test_the_sample_resumes_before_its_half_written_index(tmp_path):
    run = shutil.copytree(make_bucket.FOLDER, tmp_path / "run")
    assert list_steps(run) == [6, 3] and len(index_files.list_numbered(run)) == 3
    with Bucket(run):
        first, weights = train(run, seed=1)
    assert (first, weights) == (6, pytest.approx(train(tmp_path / "whole")[1], abs=1e-6))


def test_a_directory_moves_between_a_disk_and_a_bucket(tmp_path):
    train(run := tmp_path / "run", 4)
    with Bucket(run):
        assert train(run, 5, seed=1)[0] == 4 and list_steps(run) == [5, 4]
    assert train(run, 6, seed=1) == (5, train(tmp_path / "whole", 6)[1])
    assert list_steps(run) == [6, 5]
    assert sorted(path.name for path in run.glob(".*")) == [".metadata", ".metadata.previous"]


@pytest.mark.parametrize("damaged", ["index", "data"])
def test_a_damaged_save_is_skipped_for_the_one_before(tmp_path, caplog, damaged):
    with Bucket(run := tmp_path / "run"):
        train(run, 6)
    file = index_files.find_index(run)
    if damaged == "data":
        (file,) = run.glob(f"gradsum-{index_files.get_save_id(file)}-*")
    file.write_bytes(bytes(100) + file.read_bytes()[100:])
    with Bucket(run):
        assert train(run, seed=1) == (3, train(tmp_path / "whole")[1])
    assert "skipping the checkpoint" in caplog.text


@pytest.mark.parametrize("is_numbered", [False, True])
@pytest.mark.parametrize("moved", [[6], [3], [8, 6, 3]], ids=str)
@pytest.mark.parametrize("kind", MOUNTS)
def test_a_kill_while_saves_are_set_aside_loses_nothing(tmp_path, kind, moved, is_numbered):
    run = shutil.copytree(make_loop.FOLDER, tmp_path / "run")
    if is_numbered:
        with Bucket(other := tmp_path / "other"):
            train(other, 6)
        shutil.copytree(run / UNFINISHED, other / UNFINISHED)
        run = other
    weights = load_weights(run / UNFINISHED)
    with MOUNTS[kind](run, records=True) as bucket:
        (run / "kept").mkdir()
        autosave_files.move_saves(run, [run / NAMES[step] for step in moved], run / "kept")
    for number, files in enumerate(bucket.remains):
        folder = write_files(tmp_path / str(number), files)
        left = list_steps(folder)
        kept = list_steps(folder / "kept")
        assert {*left, *kept} == NAMES.keys() == {*left, *moved}
    assert kept == moved and len(left + kept) == 3
    assert load_weights(folder / "kept" if 8 in moved else folder) == weights


@pytest.mark.parametrize("deletes", [True, False])
@pytest.mark.parametrize("kind", MOUNTS)
def test_a_survivors_save_counts_only_when_whole(tmp_path, kind, deletes):
    with MOUNTS[kind](tmp_path / "bucket", deletes=deletes):
        _, weights = train(scratch := tmp_path / "bucket/_saving-2-0/scratch", 2)
    with MOUNTS[kind](tmp_path / "bucket", deletes=deletes, records=True) as bucket:
        autosave_files.move_folder(scratch, bucket.root / "gradsum-step-2-epoch-0")
    counts = []
    for number, files in enumerate(bucket.remains):
        folder = write_files(tmp_path / str(number), files)
        counts.append(len(autosave_files.list_saves(folder)))
        assert not counts[-1] or load_weights(folder) == weights
    assert counts == sorted(counts) and set(counts) == {0, 1}
    assert scratch.exists() != deletes


def test_a_users_backup_of_the_index_is_not_taken_for_a_numbered_one(tmp_path):
    names = [".metadata.20270103-1320", ".metadata.1-old", ".metadata.2-0123456789abcdef"]
    for name in names:
        (tmp_path / name).touch()
    assert [path.name for path in list_numbered(tmp_path)] == names[2:]
