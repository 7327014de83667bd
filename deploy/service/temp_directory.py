"""A temporary directory that is removed when its process exits.

If the process is killed, its directory is left behind, with a lock file that no process holds. The
next process that creates a directory with the same prefix removes it.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

_LOCK: Final = "lock"
_LAST_RESORT: Final = Path("/dev/shm")


@contextmanager
def scratch(prefix: str) -> Iterator[Path]:
    """Create a locked temporary directory, and remove it when the context exits.

    If no file system has room, the directory does not exist.
    """
    _remove_stale(prefix)
    folder = _create(prefix)
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        with suppress(OSError):
            lock = stack.enter_context((folder / "new").open("w"))
            with suppress(OSError):  # without file locks, no process removes the directory either
                fcntl.flock(lock, fcntl.LOCK_EX)
            (folder / "new").rename(folder / _LOCK)  # after locking: the name implies a held lock
        yield folder


def _create(prefix: str) -> Path:
    for parent in _find_parent(), _LAST_RESORT:
        with suppress(OSError):
            return Path(tempfile.mkdtemp(prefix=prefix, dir=parent)).absolute()
    return _find_parent() / f"{prefix}{uuid.uuid4().hex}"


def _find_parent() -> Path:
    try:
        return Path(tempfile.gettempdir())
    except FileNotFoundError:  # all of Python's candidates are full or read-only
        return _LAST_RESORT


def _remove_stale(prefix: str) -> None:
    for folder in _find_parent().glob(f"{prefix}*"):
        with suppress(OSError):  # another user's, still in use, or removed meanwhile
            if folder.lstat().st_uid == os.getuid():
                with (folder / _LOCK).open() as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(folder, ignore_errors=True)


def in_use(prefix: str) -> Iterator[Path]:
    """Yield this user's temporary directories with ``prefix`` whose owning process is still
    running."""
    for folder in sorted(_find_parent().glob(f"{prefix}*")):
        with suppress(OSError):  # removed meanwhile
            if folder.lstat().st_uid != os.getuid():
                continue
            with (folder / _LOCK).open() as lock:
                try:
                    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    yield folder
