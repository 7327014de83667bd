"""Keeps older checkpoints until a new one is on the disk.

A stock Trainer deletes them as soon as its first rank has written, and saves a step that it has
already saved in place.
"""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from gradsum.settings.leader_notes import LeaderNotes
from gradsum.system.buckets import probe_directory
from gradsum.system.durability import move_file, sync_tree
from gradsum.worker.compat.huggingface import StockCheckpointHook, get_run_directory
from gradsum.worker.huggingface.accumulation import FullSizeLoss, set_temporarily
from gradsum.worker.huggingface.buckets import copy_checkpoint, remove_checkpoint
from gradsum.worker.huggingface.checkpoints import SPARE, list_copies, parse_step
from gradsum.worker.huggingface.integrity import STATE_FILE, is_whole


class LateRotation(StockCheckpointHook, FullSizeLoss):
    """Stands behind the user's subclasses, and holds the rotation until the Saver allows it."""

    def _gradsum_around_stock_weights(self, output_dir: Any, save: Callable[[Any], None]) -> None:
        directory = Path(self.args.output_dir if output_dir is None else output_dir)
        if probe_directory(directory).renames:
            save(output_dir)
            return
        with write_apart(directory) as scratch:
            save(scratch)

    def _gradsum_around_stock_checkpoint(self, save: Callable[[], None]) -> None:
        if self.elastic_run is None:
            save()
            return
        saver, questions = self.elastic_run.saver, 0

        def may_go_on() -> bool:
            nonlocal questions
            questions += 1
            if questions % 2:  # whether to write the state; the next is whether to rotate
                return True
            directory = get_run_directory(self)(trial=None)
            written = Path(directory, f"checkpoint-{self.state.global_step}")
            return bool(saver.prepare_rotation(written))

        try:
            with set_temporarily(self.leadership, "gates", {"save": may_go_on}):
                save()
        except FileNotFoundError as error:
            is_rotated = questions > 1 and Path(str(error.filename)).match("checkpoint-*")
            if not is_rotated:  # by another node on this disk
                raise
        saver.mark_written()


@contextmanager
def write_apart(directory: Path) -> Iterator[str]:
    """Yield a directory whose files then replace those of ``directory``, each at once.

    For a bucket it is on the local disk, since safetensors renames the files that it writes.
    """
    directory.mkdir(parents=True, exist_ok=True)
    place = directory if probe_directory(directory).renames else None
    scratch = tempfile.mkdtemp(prefix="_saving-", dir=place)
    try:
        yield scratch
        for parent, _, names in os.walk(scratch):
            target = directory / Path(parent).relative_to(scratch)
            target.mkdir(parents=True, exist_ok=True)  # a bucket forgets empty directories
            for name in names:
                move_file(Path(parent, name), target / name)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def move_checkpoint(written: Path, target: Path) -> None:
    """Put a checkpoint in the place of ``target``, also if directories cannot be renamed."""
    try:
        with suppress(FileNotFoundError):
            target.rename(written.with_name("replaced"))
        written.rename(target)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EEXIST, errno.ENOTEMPTY):  # another node was faster
            raise
        _move_files(written, target)
    sync_tree(target)


def _move_files(written: Path, target: Path) -> None:
    """Move a checkpoint file by file. Its state goes last, since none is resumed without that."""
    names = {path.relative_to(written) for path in written.rglob("*")}
    state = (written / STATE_FILE).read_bytes()
    if is_whole(target):
        copy_spare(target)
    (target / STATE_FILE).unlink(missing_ok=True)
    for path in list(target.rglob("*")):  # the others stay, since another node may be moving in
        if path.is_file() and path.relative_to(target) not in names:
            path.unlink(missing_ok=True)
    target.mkdir(parents=True, exist_ok=True)
    for name in sorted(names - {Path(STATE_FILE)}):
        if (target / STATE_FILE).exists():  # that node has finished
            return
        if (written / name).is_dir() and not (written / name).is_symlink():
            (target / name).mkdir(parents=True, exist_ok=True)
        else:
            move_file(written / name, target / name)
    sync_tree(target)
    (target / STATE_FILE).write_bytes(state)


def copy_spare(checkpoint: Path) -> None:
    """Copy a checkpoint that is about to be overwritten to where a start finds it, if it fits.

    On a bucket that renames nothing, a copy that fails raises OSError.
    """
    spare = checkpoint.with_name(SPARE + checkpoint.name)
    if not probe_directory(checkpoint.parent).renames:
        remove_checkpoint(spare)  # it may be half-written, or of an earlier save
        copy_checkpoint(checkpoint, spare)
        return
    try:
        shutil.copytree(checkpoint, spare, ignore=shutil.ignore_patterns(STATE_FILE))
        shutil.copyfile(checkpoint / STATE_FILE, spare / STATE_FILE)
        sync_tree(spare)
    except FileExistsError:  # another node shares this disk
        pass
    except OSError:
        shutil.rmtree(spare, ignore_errors=True)


def hide_copy(checkpoint: Path, hidden: Path) -> None:
    """Copy a checkpoint to a name in the same directory, unless that has been done.

    Its files are hard links where possible. Raises OSError.
    """
    if is_whole(hidden) or not is_whole(checkpoint):
        return
    if probe_directory(checkpoint.parent).renames:
        with suppress(OSError):  # the file system has no links, or another node was faster
            with tempfile.TemporaryDirectory(prefix="_saving-", dir=checkpoint.parent) as scratch:
                shutil.copytree(checkpoint, linked := Path(scratch, "copy"), copy_function=os.link)
                linked.rename(hidden)
    if not is_whole(hidden):
        copy_checkpoint(checkpoint, hidden)
    sync_tree(hidden)


def remove_own_endings(directory: Path) -> None:
    """Delete what an earlier ``train()`` of this script has hidden, so that none continues it."""
    for path in LeaderNotes(os.environ).list_leftovers(only_own=True):
        if path.parent.resolve() == directory.resolve():
            with suppress(OSError):
                remove_checkpoint(path)


def remove_spares(directory: Path, step: int) -> None:
    """Delete the copies of the steps up to one that is now on the disk."""
    for path in list_copies(directory):
        if (copied := parse_step(path)) is not None and copied <= step:
            shutil.rmtree(path, ignore_errors=True)
