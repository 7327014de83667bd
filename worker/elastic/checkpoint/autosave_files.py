"""Lists and moves the checkpoints in a directory of ``State.autosave``.

The last save is the directory's own checkpoint, and the files of the one before have a suffix. A
survivor's is a subdirectory ``gradsum-step-N-epoch-E``, which ``load_checkpoint`` opens too. The
path of the save before the last is ``.metadata.previous``, even if a bucket names it otherwise.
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
from gradsum.system.buckets import create_file, probe_directory
from gradsum.system.durability import replace_file, sync_directory
from gradsum.worker.elastic.checkpoint import index_files, storage
from gradsum.worker.elastic.checkpoint.index_files import find_index
from gradsum.worker.elastic.checkpoint.resume_choice import Kind, Save
from gradsum.worker.elastic.lineage import START, Checkpoint, Position, decode_stamp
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
    rescued = list_rescued(directory)
    has_previous = find_index(directory, storage.PREVIOUS).exists()
    has_data = any(directory.glob(storage.get_data_path(directory, "*", "*").name))
    if not (find_index(directory).exists() or (has_previous and has_data)):
        return rescued
    own = _read_save(directory)
    later = [each for each in rescued if own.is_readable and each.position > own.position]
    earlier = [each for each in rescued if each not in later]
    return [*later, own, *earlier, *list_previous(directory)]


def list_previous(directory: Path) -> list[Save]:
    """Return the save before the last, if there is one."""
    if not find_index(directory, storage.PREVIOUS).exists():
        return []
    return [_read_save(directory / PREVIOUS_INDEX)]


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
    return (not names or _ARRIVING in names) and not find_index(path).exists()


def list_arriving(directory: Path, position: Position) -> list[Path]:
    """Return the half-written saves before a position."""
    return [path for path, at in _list_folders(directory) if at < position and is_arriving(path)]


def move_folder(source: Path, target: Path) -> None:
    """Move a save. Where directories cannot be renamed, copy its files, and its index last."""
    with contextlib.suppress(OSError):
        source.rename(target)
        return
    source.stat()  # it is gone if a later save has removed its claim
    target.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileExistsError), create_file(target / _ARRIVING):
        pass
    _copy_save(source, "", target, "")
    with contextlib.suppress(OSError):  # a bucket may delete nothing
        (target / _ARRIVING).unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        data = _list_data(source, "")
        storage.remove_previous(source)
        index_files.remove_indexes(source)
        for file in (*data, source / _ARRIVING):
            file.unlink(missing_ok=True)
        source.rmdir()  # a user's own files stay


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
            status = reader.index_path.stat()
            times = status.st_mtime, status.st_ctime
            checkpoint = Checkpoint(str(path), position, stamp, str(header["id"]), "", *times)
            return Save(checkpoint, Kind(header.get("kind", kind)), True)
    index = b""
    with contextlib.suppress(OSError):
        index = find_index(directory, suffix).read_bytes()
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
    if find_index(directory, storage.PREVIOUS).exists():  # it is not loaded without a last save
        files = _list_data(directory, storage.PREVIOUS)
        reused = {file.name.removesuffix(storage.PREVIOUS) for file in files}
        moved = [file for file in moved if file.name not in reused]  # left by an interrupted move
        _copy_save(directory, storage.PREVIOUS, directory, "")
        storage.remove_previous(directory)
    else:
        index_files.remove_indexes(directory)
    for file in moved:
        file.unlink(missing_ok=True)


def _list_data(directory: Path, suffix: str) -> list[Path]:
    save_id = index_files.get_save_id(find_index(directory, suffix))
    if save_id is not None:
        return storage.list_files(directory, save_id)
    return [*directory.glob(f"*.distcp{suffix}"), *directory.glob(f"gradsum-*.npz{suffix}")]


def _copy_save(directory: Path, suffix: str, target: Path, new_suffix: str) -> None:
    """Give a checkpoint's files second names, durably, and its index last."""
    index = find_index(directory, suffix)
    files = _list_data(directory, suffix)
    for file in files:
        copy = target / (file.name.removesuffix(suffix) + new_suffix)
        if copy == file:
            continue
        try:
            os.link(file.resolve(), copy)
        except OSError:  # a bucket has no hard links
            _copy_file(file, copy)
    sync_directory(target)
    if not index.exists():
        return
    if new_suffix or (index_files.get_save_id(index) is None and probe_directory(target).renames):
        _copy_file(index, target / (storage.METADATA + new_suffix))
        return
    content = index.read_bytes()
    save_id = index_files.get_save_id(index) or storage.identify_save(content)
    if target == directory and index_files.get_save_id(index) is not None:
        # A rename is followed by deleting the numbered indexes, oldest first. If this were not the
        # newest one, a kill in between would leave only the save that it replaces.
        index_files.write_numbered(index_files.choose_numbered(target, save_id), content)
    index_files.write_index(index_files.choose_numbered(target, save_id), content, [])


def _copy_file(source: Path, target: Path) -> None:
    if probe_directory(target.parent).renames:
        writer = replace_file(target, durable=True)
    else:
        target.unlink(missing_ok=True)  # left by an interrupted move
        writer = create_file(target)
    with source.open("rb") as old, writer as new:
        shutil.copyfileobj(old, new)
