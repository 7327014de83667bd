"""Finds and writes the index that completes a checkpoint.

Where files can be renamed, the index is ``.metadata``, and ``.metadata.previous`` is that of the
checkpoint before. On a bucket that renames nothing, each index is a new file ``.metadata.N-ID``,
with a rising number and the identifier of its data files. It counts once it ends with its checksum.
The highest number is the directory's checkpoint, and the next is the one before. ``.metadata`` is
then only a copy for other readers, such as torch.distributed.checkpoint.
"""

from __future__ import annotations

import errno
import itertools
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from gradsum.system import durability
from gradsum.system.buckets import UNSUPPORTED, create_file, try_unlink
from gradsum.worker.elastic.checkpoint.index import TRAILER_SIZE, add_trailer, has_trailer

METADATA: Final = ".metadata"
PREVIOUS: Final = ".previous"
_NUMBERED: Final = re.compile(r"\.metadata\.(\d+)-([0-9a-f]{16}|0)")


def list_numbered(directory: Path) -> list[Path]:
    """Return the numbered indexes, complete or not, newest first."""
    found = [path for path in directory.glob(f"{METADATA}.*-*") if _NUMBERED.fullmatch(path.name)]
    return sorted(found, key=lambda path: (_get_number(path), path.name), reverse=True)


def _get_number(index: Path) -> int:
    return int(index.suffix[1:].partition("-")[0])


def get_save_id(index: Path) -> str | None:
    """Return the identifier in the name of a numbered index, or None for another index."""
    match = _NUMBERED.fullmatch(index.name)
    return match[2] if match else None


def _list_complete(directory: Path) -> Iterator[Path]:
    for path in list_numbered(directory):
        try:
            with path.open("rb") as file:
                file.seek(max(0, os.fstat(file.fileno()).st_size - TRAILER_SIZE))
                end = file.read()
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EPERM):  # deleted, or still being written
                raise
            continue
        if has_trailer(end):
            yield path


def find_index(directory: Path, suffix: str = "") -> Path:
    """Return the index of the last checkpoint, or with PREVIOUS that before. It may not exist."""
    candidates = itertools.islice(_list_complete(directory), 1 if suffix else 0, None)
    return next(candidates, directory / (METADATA + suffix))


def choose_numbered(directory: Path, save_id: str) -> Path:
    """Return a path for an index that follows all those in the directory."""
    last = max(map(_get_number, list_numbered(directory)), default=0)
    return directory / f"{METADATA}.{last + 1}-{save_id}"


def write_numbered(path: Path, index: bytes) -> None:
    """Write a numbered index, which completes its checkpoint."""
    with create_file(path) as file:
        file.write(index if has_trailer(index) else add_trailer(index))


def write_index(numbered: Path, index: bytes, data: list[Path]) -> bool:
    """Make ``index`` that of its directory's checkpoint, and return whether a rename did that.

    Args:
        numbered: The result of ``choose_numbered``, which is used if the rename is refused.
        data: Files without which FileNotFoundError is raised, since a later save has deleted them.
    """
    directory = numbered.parent
    replaced = [p for p in list_numbered(directory) if _get_number(p) < _get_number(numbered)]
    temporary, descriptor = durability.create_beside(directory / METADATA)
    try:
        with open(descriptor, "wb") as file:
            file.write(index)
            file.flush()
            os.fsync(descriptor)
        for path in data:
            path.stat()  # a save that is later still deletes the temporary file
        is_renamed = _try_rename(temporary, directory / METADATA)
    finally:
        deletes = try_unlink(temporary)
    if is_renamed:
        for path in reversed(replaced):  # the directory was copied from a bucket
            path.unlink(missing_ok=True)
        durability.sync_directory(directory)
        return True
    write_numbered(numbered, index)
    if not all(path.exists() for path in data):
        try_unlink(numbered)
    elif deletes and try_unlink(directory / METADATA):  # or else the copy would become outdated
        _copy_for_others(directory)
    return False


def _try_rename(source: Path, target: Path) -> bool:
    try:
        source.replace(target)
    except OSError as error:
        if error.errno not in (*UNSUPPORTED, errno.EEXIST):  # some rename only to new names
            raise
        return False
    return True


def _copy_for_others(directory: Path) -> None:
    try:
        index = find_index(directory).read_bytes()
        with create_file(directory / METADATA) as file:
            file.write(index)
    except FileExistsError, FileNotFoundError:  # another node writes here too
        pass


def remove_indexes(directory: Path) -> None:
    """Delete the indexes, so that no older checkpoint takes the place of the last meanwhile."""
    for path in (directory / METADATA, *reversed(list_numbered(directory))):
        path.unlink(missing_ok=True)
