"""Lists and moves the checkpoints in a directory of ``State.autosave``.

The last save is the directory's own checkpoint, and the files of the one before have a suffix. A
survivor's is a subdirectory ``gradsum-step-N-epoch-E``, which ``load_checkpoint`` opens too.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from gradsum.errors import GradsumError
from gradsum.system.durability import replace_file, sync_directory
from gradsum.worker.checkpoint import storage
from gradsum.worker.checkpoint.resume_choice import Kind, Save
from gradsum.worker.data_parallel.elastic.lineage import START, Checkpoint, Position, decode_stamp
from gradsum.worker.tensors.saved_state import KEY, SHARED, rank_key, unpack_entry

PREVIOUS_INDEX: Final = storage.METADATA + storage.PREVIOUS
_RESCUED: Final = re.compile(r"gradsum-step-(\d+)-epoch-(\d+)")
_ARRIVING: Final = ".arriving"  # marks a save whose files are moved in one by one
_STATE_NAMES: Final = ("_state", "state")


def get_rescue_path(directory: Path, position: Position) -> Path:
    """Return the subdirectory for a survivor's save."""
    return directory / "gradsum-step-{}-epoch-{}".format(*position)


def list_saves(directory: Path) -> list[Save]:
    """Return the checkpoints, whole or not, in the order in which a job tries to resume them."""
    rescued, has_previous = list_rescued(directory), (directory / PREVIOUS_INDEX).exists()
    has_data = any(directory.glob(storage.get_data_path(directory, "*", "*").name))
    if not ((directory / storage.METADATA).exists() or (has_previous and has_data)):
        return rescued
    own = _read_save(directory)
    later = [each for each in rescued if own.is_readable and each.position > own.position]
    earlier = [each for each in rescued if each not in later]
    return [*later, own, *earlier, *list_previous(directory)]


def list_previous(directory: Path) -> list[Save]:
    """Return the save before the last, if there is one."""
    return [_read_save(path) for path in directory.glob(PREVIOUS_INDEX)]


def list_rescued(directory: Path) -> list[Save]:
    """Return the saves in subdirectories, newest first."""
    folders = [each for each in _list_folders(directory) if not is_arriving(each[0])]
    saves = [_read_save(path, position, Kind.SURVIVOR) for path, position in folders]
    return sorted(saves, key=lambda each: each.position, reverse=True)


def _list_folders(directory: Path) -> Iterator[tuple[Path, Position]]:
    for path in directory.glob("gradsum-step-*-epoch-*"):
        if match := _RESCUED.fullmatch(path.name):
            yield path, (int(match[1]), int(match[2]))


def is_arriving(path: Path) -> bool:
    """Return whether ``move_folder`` has begun to fill a folder, and has not finished."""
    try:
        names = {each.name for each in path.iterdir()}
    except OSError:
        return False
    return storage.METADATA not in names and (not names or _ARRIVING in names)


def list_arriving(directory: Path, position: Position) -> list[Path]:
    """Return the half-written saves before a position."""
    return [path for path, at in _list_folders(directory) if at < position and is_arriving(path)]


def move_folder(source: Path, target: Path) -> None:
    """Move a save. Where directories cannot be renamed, copy its files, and its index last."""
    with contextlib.suppress(OSError):
        source.rename(target)
        return
    source.stat()  # it is gone if a later save has removed its claim
    target.mkdir(exist_ok=True)
    (target / _ARRIVING).touch()
    _copy_save(source, "", target, "")
    (target / _ARRIVING).unlink(missing_ok=True)
    for file in (source / storage.METADATA, *_list_data(source, "")):
        file.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # a user's own files stay
        source.rmdir()


def _read_save(path: Path, position: Position = START, kind: Kind = Kind.REGULAR) -> Save:
    """Describe a checkpoint. The other arguments apply unless it tells better."""
    directory, suffix = path, ""
    if path.name == PREVIOUS_INDEX:
        directory, suffix = path.parent, storage.PREVIOUS
    with contextlib.suppress(OSError, GradsumError, LookupError, TypeError, ValueError):
        reader = storage.Reader(directory, suffix)
        header = reader.read((KEY, SHARED))
        rank, stamp = header["ranks"][0], decode_stamp(header.get("stamp"))
        for key in reader.keys & {(name, rank_key(rank)) for name in _STATE_NAMES}:
            values = unpack_entry(reader.read(key)[KEY], rank).shared["values"]
            position = int(values["step"]), int(values["epoch"])
            status = (directory / (storage.METADATA + suffix)).stat()
            times = status.st_mtime, status.st_ctime
            checkpoint = Checkpoint(str(path), position, stamp, str(header["id"]), "", *times)
            return Save(checkpoint, Kind(header.get("kind", kind)), True)
    index = b""
    with contextlib.suppress(OSError):
        index = (directory / (storage.METADATA + suffix)).read_bytes()
    return Save(
        Checkpoint(str(path), position, None, hashlib.sha256(index).hexdigest()), kind, False
    )


def move_saves(directory: Path, paths: Sequence[Path], folder: Path) -> None:
    """Move checkpoints into an empty folder, so that ``autosave`` can resume both directories.

    At any moment, each of them is whole in at least one of the two.
    """
    previous = directory / PREVIOUS_INDEX
    for path in set(paths) - {directory, previous}:
        move_folder(path, folder / path.name)
    if directory in paths:
        _copy_save(directory, "", folder, "")
    if previous in paths:
        suffix = storage.PREVIOUS if directory in paths else ""
        _copy_save(directory, storage.PREVIOUS, folder, suffix)
        storage.remove_previous(directory)
    if directory not in paths:
        return
    moved = _list_data(directory, "")
    if previous.exists():  # which would not be loaded without a last save
        _copy_save(directory, storage.PREVIOUS, directory, "")
        reused = {file.with_suffix("") for file in _list_data(directory, storage.PREVIOUS)}
        moved = [file for file in moved if file not in reused]  # left by an interrupted move
        storage.remove_previous(directory)
    else:
        (directory / storage.METADATA).unlink(missing_ok=True)
    for file in moved:
        file.unlink(missing_ok=True)


def _list_data(directory: Path, suffix: str) -> list[Path]:
    return [*directory.glob(f"*.distcp{suffix}"), *directory.glob(f"gradsum-*.npz{suffix}")]


def _copy_save(directory: Path, suffix: str, target: Path, new_suffix: str) -> None:
    """Give a checkpoint's files second names, durably, and its index last."""
    for file in _list_data(directory, suffix):
        copy = target / (file.name.removesuffix(suffix) + new_suffix)
        try:
            os.link(file.resolve(), copy)
        except OSError:  # a bucket has no hard links
            _copy_file(file, copy)
    sync_directory(target)
    if (index := directory / (storage.METADATA + suffix)).exists():
        _copy_file(index, target / (storage.METADATA + new_suffix))


def _copy_file(source: Path, target: Path) -> None:
    with source.open("rb") as old, replace_file(target, durable=True) as new:
        shutil.copyfileobj(old, new)
