"""Writes files on a mounted bucket, which may refuse to rename, overwrite or delete them.

Mountpoint for S3 renames nothing, and writes each file once, from its start to its end. It
overwrites and deletes only with flags. A directory vanishes with its last file, even one that was
made by ``mkdir``. On S3 Express One Zone it renames files, but onto an existing one only with the
flag for overwriting. gcsfuse renames files, but by default no directory.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import secrets
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, cast

UNSUPPORTED: Final = (errno.ENOSYS, errno.EPERM, errno.EOPNOTSUPP, errno.EXDEV)
"""The errors with which a file system says that it lacks an operation."""
UNSUPPORTED_FOR_DIRECTORIES: Final = (*UNSUPPORTED, errno.EMFILE)
"""The same for the renaming of a directory, which gcsfuse refuses as having too many files."""
_PROBE: Final = ".probe-"
_PLACEHOLDER: Final = f"{_PROBE}keep"
ALLOW_DELETE: Final = "mount the bucket with the right to delete, such as mount-s3 --allow-delete"


class Abilities(NamedTuple):
    """What a file system can do to an existing file. ``renames`` includes replacing another."""

    renames: bool = True
    overwrites: bool = True
    deletes: bool = True
    renames_to_new_names: bool = True


def probe_directory(directory: Path) -> Abilities:
    """Try the operations on a small file in a directory, or in its nearest parent that exists.

    Other errors, such as a full disk, are left to the write that follows. An empty directory of a
    bucket gets a placeholder, since it would otherwise vanish with that file.
    """
    with contextlib.suppress(OSError):
        for folder in filter(Path.is_dir, (directory, *directory.absolute().parents)):
            with contextlib.suppress(FileNotFoundError):  # it has just vanished
                return _try_operations(folder)
    return Abilities()


def _try_operations(folder: Path) -> Abilities:
    probe = folder / f"{_PROBE}{secrets.token_hex(8)}"
    renamed = probe.with_suffix(".renamed")
    try:
        probe.write_bytes(b"1")  # an empty file would be uploaded only after it is closed
        renames_to_new_names = _is_supported(lambda: probe.replace(renamed))
        if renames_to_new_names:
            probe.write_bytes(b"1")
        if not _is_supported(lambda: probe.open("ab").close()):  # so this is Mountpoint
            _keep_directory(folder)
        if renames_to_new_names and _is_supported(lambda: probe.replace(renamed)):
            return Abilities(deletes=try_unlink(renamed))
        overwrites = _is_supported(lambda: probe.write_bytes(b"2"))
        _keep_directory(folder)
        return Abilities(False, overwrites, try_unlink(probe), renames_to_new_names)
    finally:
        try_unlink(probe)
        try_unlink(renamed)


def _keep_directory(folder: Path) -> None:
    for _, _, names in os.walk(folder):
        if any(not name.startswith(_PROBE) for name in names):
            return
    with contextlib.suppress(OSError), (folder / _PLACEHOLDER).open("xb") as file:
        file.write(b"1")


def _is_supported(operation: Callable[[], object]) -> bool:
    try:
        operation()
    except OSError as error:
        if error.errno not in (*UNSUPPORTED, errno.EACCES, errno.EEXIST):
            raise
        return False
    return True


def try_unlink(path: Path) -> bool:
    """Delete a file if that is possible, and return whether it is gone."""
    try:
        path.unlink(missing_ok=True)
    except OSError:
        return False
    return True


def require_deletion(directory: Path) -> None:
    """Raise PermissionError if a directory is on a bucket that deletes nothing."""
    if not probe_directory(directory).deletes:
        raise PermissionError(f"no file can be deleted in {directory}: {ALLOW_DELETE}")


class _Stream(io.RawIOBase):
    """A file that cannot seek, so that zipfile does not go back to complete its headers."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        return self._file.write(data)


@contextlib.contextmanager
def create_file(path: Path) -> Iterator[BinaryIO]:
    """Yield a new file under its final name, which is durable when the body has been left.

    A process that is killed leaves the file's beginning, so its readers must recognize its end.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    file = path.open("xb")
    try:
        with file:
            yield cast(BinaryIO, _Stream(file))
            file.flush()
            os.fsync(file.fileno())
    except BaseException:
        try_unlink(path)
        raise
    try_unlink(path.with_name(_PLACEHOLDER))


def copy_file(source: Path, target: Path) -> None:
    """Copy a file's content. A target that cannot be overwritten is deleted first."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if _is_supported(lambda: shutil.copyfile(source, target)):
        try_unlink(target.with_name(_PLACEHOLDER))
        return
    if not try_unlink(target):
        raise PermissionError(f"{target} exists, and cannot be replaced: {ALLOW_DELETE}")
    with source.open("rb") as old, create_file(target) as new:
        shutil.copyfileobj(old, new)
