"""A Trainer's checkpoints on a bucket that renames nothing.

A checkpoint is whole once it has its state. So that file is copied last, and deleted first.
"""

from __future__ import annotations

import logging
import os
import re
import shutil
from pathlib import Path
from typing import Any, Final

from gradsum.system.buckets import ALLOW_DELETE, Abilities, copy_file, probe_directory
from gradsum.system.durability import sync_tree
from gradsum.worker.calls.client import Client
from gradsum.worker.huggingface.integrity import STATE_FILE, read_state

_LOG = logging.getLogger("gradsum.worker")

_OF_TRAINER: Final = re.compile(
    r"(adapter_|generation_)?config\.json|README\.md|training_args\.bin|(optimizer|scheduler)\..*"
    r"|rng_state.*|(pytorch_|adapter_)?model.*\.(safetensors|bin)"
)


def check_bucket(client: Client, trainer: Any) -> Abilities:
    """Return what ``output_dir`` can do, and warn of the saves that would fail there."""
    directory = Path(trainer.args.output_dir)
    abilities = probe_directory(directory)
    if trainer.args.save_strategy == "no":
        return abilities
    plugin = getattr(trainer.accelerator.state, "fsdp_plugin", None)
    is_sharded = "SHARDED" in str(getattr(plugin, "state_dict_type", ""))
    if is_sharded and not (abilities.renames_to_new_names or client.session.local_rank):
        _LOG.warning(  # a subclass may write them elsewhere
            "%s cannot rename files, which FSDP's sharded checkpoints need, so the Trainer's own "
            "save will fail: set state_dict_type to FULL_STATE_DICT in fsdp_config, or use "
            "another output_dir",
            directory,
        )
    if abilities.deletes or client.session.local_rank:
        return abilities
    _LOG.warning(
        "no file can be deleted in %s, so survivors cannot save there, no step can be saved "
        "twice, and save_total_limit has no effect: %s",
        *(directory, ALLOW_DELETE),
    )
    begun = [path for path in directory.glob("checkpoint-*") if _is_half_written(path)]
    if begun and not abilities.overwrites:
        _LOG.warning(
            "%s is half-written, and can be neither deleted nor overwritten, so a save of that "
            "step will fail: %s, or delete that folder with the bucket's own tools",
            *(begun[0], ALLOW_DELETE),
        )
    return abilities


def _is_half_written(path: Path) -> bool:
    return read_state(path) is None and any(map(_is_of_trainer, _list_files(path)))


def _is_of_trainer(path: Path) -> bool:
    return _OF_TRAINER.fullmatch(path.name) is not None


def _list_files(folder: Path) -> list[Path]:
    return [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]


def clear_attempt(checkpoint: Path) -> None:
    """Delete the files of an earlier save of a step. What a callback alone has written stays."""
    files = _list_files(checkpoint)
    if any(map(_is_of_trainer, files)):
        for path in sorted(files, key=_is_of_trainer):  # so that an interrupted call is repeated
            path.unlink(missing_ok=True)


def copy_checkpoint(source: Path, target: Path) -> None:
    """Copy a checkpoint durably, without the times and modes of its files."""
    state = source / STATE_FILE
    for path in _list_files(source):
        if path != state:
            copy_file(path, target / path.relative_to(source))
    sync_tree(target)
    if state.exists():
        copy_file(state, target / STATE_FILE)
        sync_tree(target)


def remove_checkpoint(path: Path) -> None:
    """Delete a checkpoint, if it exists."""
    (path / STATE_FILE).unlink(missing_ok=True)
    shutil.rmtree(path, ignore_errors=True)
