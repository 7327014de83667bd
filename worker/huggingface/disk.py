"""A Trainer's ``output_dir`` as a RunTracker sees it: whose checkpoints it has, and moving them."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from gradsum.system.buckets import (
    UNSUPPORTED,
    UNSUPPORTED_FOR_DIRECTORIES,
    copy_file,
    require_deletion,
)
from gradsum.system.durability import sync_tree
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.lineage import Checkpoint, decode_stamp
from gradsum.worker.elastic.run_tracker import RunTracker
from gradsum.worker.huggingface.buckets import copy_checkpoint, remove_checkpoint
from gradsum.worker.huggingface.checkpoints import list_copies, parse_step
from gradsum.worker.huggingface.integrity import (
    STATE_FILE,
    compute_fingerprint,
    get_entry,
    get_last_entry,
    list_exported_files,
    read_state,
)

_LOG = logging.getLogger("gradsum.worker")


def describe_checkpoint(path: str | Path) -> Checkpoint:
    """Return where a checkpoint comes from, however damaged it is."""
    state: dict[str, Any] = {}
    times = 0.0, 0.0
    with suppress(OSError):
        state = read_state(path) or {}
        if state:
            status = Path(path, STATE_FILE).stat()
            times = status.st_mtime, status.st_ctime
    entry, step = get_entry(state), state.get("global_step")
    if not isinstance(step, int):
        step = parse_step(Path(path)) or 0
    stamp = decode_stamp(entry.get("stamp"))
    fingerprint = "" if stamp else compute_fingerprint(Path(path))
    last_stamp = decode_stamp(get_last_entry(state).get("stamp"))
    family, author = str(entry.get("run", "")), last_stamp.run if last_stamp else ""
    return Checkpoint(str(path), (step, 0), stamp, fingerprint, family, *times, author)


def has_state(path: Path) -> bool:
    """Return False for what an interrupted save has left, since the state is written last."""
    try:
        return (path / STATE_FILE).stat().st_size > 0
    except OSError:
        return False


class TrainerDisk:
    """The ``Disk`` of one call of ``train()``, with its tracker."""

    def __init__(self, client: Client, trainer: Any) -> None:
        self.directory = Path(trainer.args.output_dir)
        self._model_source = getattr(trainer.model, "name_or_path", None)
        self.tracker = RunTracker(client, self)

    def list_checkpoints(self) -> list[Checkpoint]:
        return [describe_checkpoint(path) for path in self._list_folders() if has_state(path)]

    def _list_folders(self) -> list[Path]:
        """Return what a save may delete, which includes names such as ``checkpoint-best``."""
        found = (*self.directory.glob("checkpoint-*"), *list_copies(self.directory))
        return sorted(filter(Path.is_dir, found))

    def move_checkpoints(self, checkpoints: Sequence[Checkpoint], folder: Path) -> str:
        require_deletion(self.directory)
        for checkpoint in checkpoints:
            _move_into(Path(checkpoint.path), folder)
        if any(each.stamp is None or each.stamp.run != self.tracker.run for each in checkpoints):
            self._move_model(folder)
            remains = self._list_folders()
            if not any(map(has_state, remains)):  # so the job has not saved here
                for path in remains:
                    _move_into(path, folder)
        return (
            f"start a job with output_dir={str(folder.absolute())!r} and "
            "resume_from_checkpoint=True"
        )

    def _move_model(self, folder: Path) -> None:
        """Keep the other run's final model, and leave what this script may read or has written."""
        weights, others = list_exported_files(self.directory)
        started = psutil.Process().create_time()
        if not weights:
            return
        is_new = any(path.stat().st_mtime > started + 1 for path in weights)  # it is rounded
        source = self._model_source
        is_input = bool(source) and Path(str(source)).resolve() == self.directory.resolve()
        for path in others:
            shutil.copyfile(path, folder / path.name)
        for path in weights:
            if is_new or is_input:
                shutil.copyfile(path, folder / path.name)
            else:
                _move_into(path, folder)
        sync_tree(folder)
        text = "the model in %s is not the result of this run, and is kept in %s"
        _LOG.warning(text, self.directory, folder.absolute())


def _move_into(path: Path, folder: Path) -> None:
    target = folder / path.name
    if path.is_symlink() and len(path.readlink().parts) > 1:  # a relative one would dangle
        target.symlink_to(path.resolve())
        path.unlink()
        return
    try:
        path.rename(target)
    except OSError as error:
        if error.errno not in (UNSUPPORTED_FOR_DIRECTORIES if path.is_dir() else UNSUPPORTED):
            raise
        if path.is_dir():
            copy_checkpoint(path, target)
            remove_checkpoint(path)
        else:
            copy_file(path, target)
            sync_tree(folder)
            path.unlink()
