"""Keeps older checkpoints until a new one is on the disk.

A stock Trainer deletes them as soon as its first rank has written, and saves a step that it has
already saved in place.
"""

from __future__ import annotations

import shutil
import time
import zipfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from transformers.trainer_utils import rotate_checkpoints

from gradsum.huggingface.accumulation import FullSizeLoss, set_temporarily
from gradsum.huggingface.checkpoints import SPARE, parse_step
from gradsum.huggingface.integrity import STATE_FILE
from gradsum.system.durability import sync_tree
from gradsum.worker.compat.huggingface import StockCheckpointHook, get_run_directory

_RANK_SPREAD: Final = 5.0  # seconds


class LateRotation(StockCheckpointHook, FullSizeLoss):
    """Stands behind the user's subclasses, and leaves the stock rotation to the Saver."""

    def around_stock_checkpoint(self, save: Callable[[], None]) -> None:
        if self.elastic_run is None:
            save()
            return
        with set_temporarily(self.leadership, "may_delete", False):
            save()
        if self.args.should_save:
            directory, best = get_run_directory(self)(trial=None), self.state.best_model_checkpoint
            limit = self.args.save_total_limit
            rotation = partial(rotate_checkpoints, directory, limit, best, use_mtime=True)
            if limit:
                written = Path(directory, f"checkpoint-{self.state.global_step}")
                self.elastic_run.saver.rotate_after(written, rotation)


def wait_for_generators(checkpoint: Path, ranks: int) -> bool:
    """Wait briefly for the file that each rank writes last, and return whether all are there."""
    deadline = time.monotonic() + _RANK_SPREAD
    files = [checkpoint / f"rng_state_{rank}.pth" for rank in range(ranks)]
    if not files[0].exists():  # there is one rank, or none writes such a file
        return True
    while not all(map(zipfile.is_zipfile, files)):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.01)
    return True


def copy_spare(checkpoint: Path) -> None:
    """Copy a checkpoint that is about to be overwritten to where a start finds it, if it fits."""
    spare = checkpoint.with_name(SPARE + checkpoint.name)
    try:
        shutil.copytree(checkpoint, spare, ignore=shutil.ignore_patterns(STATE_FILE))
        shutil.copyfile(checkpoint / STATE_FILE, spare / STATE_FILE)
        sync_tree(spare)
    except FileExistsError:  # another node shares this disk
        pass
    except OSError:
        shutil.rmtree(spare, ignore_errors=True)


def remove_spares(directory: Path, step: int) -> None:
    """Delete the copies of the steps up to one that is now on the disk."""
    for path in directory.glob(f"{SPARE}checkpoint-*"):
        if (copied := parse_step(path)) is not None and copied <= step:
            shutil.rmtree(path, ignore_errors=True)
