"""An elastic Trainer saves on a bucket that renames nothing, in one process."""

import logging
import types
from pathlib import Path

import pytest
import safetensors.torch
from transformers import Trainer, TrainerCallback

from gradsum.huggingface import elastic
from gradsum.system.buckets import probe_directory
from gradsum.worker.huggingface.buckets import check_bucket
from gradsum.worker.huggingface.disk import TrainerDisk
from gradsum.worker.huggingface.integrity import is_whole
from gradsum.worker.huggingface.resuming import describe_entry
from gradsum.worker.session.global_session import default
from tests.frameworks.small_trainers import build, node  # noqa: F401
from tests.support.bucket import MOUNTS, Bucket, Express, GcsFuse, read_files, write_files

SHORT = {"max_steps": 4, "save_steps": 2, "save_total_limit": 1}


@pytest.fixture(autouse=True)
def _rename_in_safetensors(monkeypatch):
    """Show the audit hook that safetensors 0.8 renames the file that it has written."""

    def save_file(tensors, path, metadata=None):
        Path(f"{path}.tmp").write_bytes(safetensors.torch.save(tensors, metadata))
        Path(f"{path}.tmp").replace(path)

    monkeypatch.setattr(safetensors.torch, "save_file", save_file)


@pytest.fixture(params=MOUNTS)
def mount(request):
    return MOUNTS[request.param]


def train(directory, *callbacks, **options):
    trainer = build(False, *callbacks, output_dir=str(directory), **SHORT | options)
    trainer.train(True)
    return trainer


def list_whole(directory):
    return sorted(path.name for path in Path(directory).glob("*checkpoint-*") if is_whole(path))


@pytest.mark.parametrize("stride", [6, pytest.param(1, marks=pytest.mark.long)])
def test_a_kill_at_any_change_resumes_the_last_complete_checkpoint(mount, stride):
    weight = train("disk").model.weight.item()
    with mount("bucket", records=True) as bucket:
        train("bucket")
    counts = []
    for number, files in enumerate(bucket.remains[::stride]):
        with mount(left := write_files(Path(f"left-{number}"), files)):
            trainer = train(left)
        assert trainer.model.weight.item() == weight and "checkpoint-4" in list_whole(left)
        counts.append(len(trainer.steps.rates))
    assert counts == sorted(counts, reverse=True) and set(counts) == {4, 2, 0}
    assert list_whole("bucket") == ["checkpoint-4"]


@pytest.mark.parametrize("kind, overwrites", [(Bucket, False), (Bucket, True), (Express, False)])
def test_a_step_that_is_saved_twice_stays_whole(kind, overwrites):
    class Again(TrainerCallback):
        def on_save(self, args, state, control, **_):
            if not bucket.remains:
                with bucket:
                    trainer._save_checkpoint(trainer.model, None)

    bucket = kind("run", overwrites=overwrites, records=True)
    with kind("run", overwrites=overwrites):
        (trainer := build(False, Again(), **SHORT | {"max_steps": 2})).train()
    folders = [write_files(Path(f"left-{n}"), files) for n, files in enumerate(bucket.remains)]
    found = [list_whole(folder) for folder in folders]
    assert all(found) and ["_replaced-checkpoint-2"] in found and found[-1] == ["checkpoint-2"]


def test_a_survivor_saves_over_a_half_written_step_and_the_model_is_exported_twice(mount):
    class Rescue(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step == 3:
                state.stateful_callbacks["gradsum"] = describe_entry(trainer, is_planned=False)
                trainer.elastic_run.saver._write_alone(Path("run/_saving-3-0"))
                trainer.elastic_run.saver._move_in(Path("run/_saving-3-0/checkpoint-3"), (3, 0))
                raise InterruptedError

    weight = train("disk").model.weight.item()
    write_files(Path("run"), {"checkpoint-3/model.safetensors": b"cut"})
    with mount("run"):
        with pytest.raises(InterruptedError):
            (trainer := build(False, Rescue(), **SHORT)).train()
        trainer.save_model()
        (trainer := train("run")).save_model()
    assert len(trainer.steps.rates) == 1
    assert safetensors.torch.load_file("run/model.safetensors")["weight"].item() == weight


def test_a_subclass_saves_into_the_directory_that_it_has_named():
    class Noting(Trainer):
        def _save(self, output_dir=None, state_dict=None):
            super()._save(output_dir, state_dict)
            seen.append(output_dir)

    seen = []
    usual = build(False, **SHORT)
    trainer = elastic(Noting, workers=2)(
        usual.model, usual.args, usual.data_collator, usual.train_dataset
    )
    with Bucket("run"):
        trainer.train()
        trainer.save_model()
    assert seen == ["run/checkpoint-2", "run/checkpoint-4", "run"]
    assert list_whole("run") == ["checkpoint-4"] and Path("run/model.safetensors").exists()


def test_no_writer_loses_its_directory_to_a_probe(mount):
    class Slow(Trainer):
        def _save(self, output_dir=None, state_dict=None):
            bucket.forget_directories()
            Path(self.args.output_dir, f"notes-{self.state.global_step}").write_text("mine")
            super()._save(output_dir, state_dict)

    usual = build(False, **SHORT)
    with mount(".") as bucket:
        bucket.is_cached = True
        (logs := Path("logs/first")).mkdir(parents=True)
        assert probe_directory(logs / "missing").renames == (mount not in (Bucket, Express))
        bucket.forget_directories()
        (logs / "events").write_text("mine")
        elastic(Slow, workers=2)(
            usual.model, usual.args, usual.data_collator, usual.train_dataset
        ).train()
    assert list_whole("run") == ["checkpoint-4"] and Path("run/notes-2").exists()
    assert not list(Path("run/checkpoint-4").glob(".probe-*"))


def test_sharded_checkpoints_only_warn_since_a_subclass_may_save_elsewhere(caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("gradsum.worker"), "handlers", [caplog.handler])
    trainer = build(False, **SHORT)
    plugin = types.SimpleNamespace(state_dict_type="StateDictType.SHARDED_STATE_DICT")
    trainer.accelerator = types.SimpleNamespace(state=types.SimpleNamespace(fsdp_plugin=plugin))
    with Bucket("run"):
        assert not check_bucket(default.get(), trainer).renames
    assert "set state_dict_type to FULL_STATE_DICT" in caplog.text
    caplog.clear()
    with Express("run"):  # torch renames its index to a new name
        check_bucket(default.get(), trainer)
    assert not caplog.text


def test_gcsfuse_renames_no_directory():
    weight = train("disk").model.weight.item()
    with GcsFuse("run"):
        (trainer := train("run")).save_model()
        before = read_files("run")
        disk = TrainerDisk(default.get(), trainer)
        foreign = [each._replace(stamp=None) for each in disk.list_checkpoints()]
        (kept := Path("run/_kept-1")).mkdir()
        disk.move_checkpoints(foreign, kept)
    assert trainer.model.weight.item() == weight
    assert read_files(kept) == before and not list_whole("run")


def test_checkpoints_and_the_model_of_another_run_are_kept(mount):
    (trainer := train("run")).save_model()
    before = read_files("run")
    disk = TrainerDisk(default.get(), trainer)
    foreign = [each._replace(stamp=None) for each in disk.list_checkpoints()]
    with mount("run", records=True) as bucket:
        (kept := Path("run/_kept-1")).mkdir()
        disk.move_checkpoints(foreign, kept)
    assert read_files(kept) == before and not list_whole("run")
    for number, files in enumerate(bucket.remains):
        folder = write_files(Path(f"left-{number}"), files)
        assert list_whole(folder) or list_whole(folder / "_kept-1")


def test_a_bucket_that_deletes_nothing_is_named_before_training(caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("gradsum.worker"), "handlers", [caplog.handler])
    with Bucket("run", deletes=False):
        train("run")
        assert list_whole("run") == ["checkpoint-2", "checkpoint-4"]
        assert "--allow-delete" in caplog.text


def test_a_half_written_checkpoint_that_cannot_be_deleted_fails_only_its_own_step(
    caplog, monkeypatch
):
    monkeypatch.setattr(logging.getLogger("gradsum.worker"), "handlers", [caplog.handler])
    with Bucket("run", deletes=False):
        train("run")
        write_files(Path("run"), {"checkpoint-7/model.safetensors": b"cut"})
        build(False, **SHORT | {"max_steps": 6}).train(True)
        assert "checkpoint-7 is half-written" in caplog.text
        with pytest.raises(PermissionError):
            build(False, **SHORT | {"max_steps": 7}).train(True)
        assert list_whole("run") == ["checkpoint-2", "checkpoint-4", "checkpoint-6"]
