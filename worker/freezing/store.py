"""A size-limited store of checksummed values in SQLite, shared by the processes of a machine."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import socket
import sqlite3
import stat
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from gradsum.errors import UsageError

_PAGE = 16384
_RESERVE = 1 << 30  # bytes of the file system that are left to other files
_MAX_AGE = 86400  # seconds after which the entries of an earlier run may be evicted
# A crash may damage the file. Checksums detect that, so durability is not worth its cost.
_SETUP = f"""
PRAGMA page_size = {_PAGE}; PRAGMA journal_mode = MEMORY;
PRAGMA synchronous = OFF; PRAGMA secure_delete = OFF;
CREATE TABLE IF NOT EXISTS features (key BLOB PRIMARY KEY, model, prefix, created, checksum, value);
CREATE INDEX IF NOT EXISTS origins ON features (model, prefix, created);
"""


class Store:
    """Maps keys to bytes. A failed read is a miss, and a failed write is dropped.

    A full store evicts the entries of other prefixes and old runs, and then stops growing. Every
    sample is read once per epoch, so replacing current entries would only lower the hit rate.

    Args:
        directory: the parent of the store's private directory. With None, the store is temporary,
            and the last process to close it deletes it.
        memory: the maximum size of this process's page cache, in bytes.
        disk: the maximum size of the file, in bytes.
        warn: called with a description of each failure.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str] | None,
        memory: int,
        disk: int,
        warn: Callable[[str], None],
    ) -> None:
        parent = Path(tempfile.gettempdir() if directory is None else directory).expanduser()
        folder = parent.absolute() / f"gradsum-features-{os.getuid()}"
        # Each host has its own file, since locks are unreliable on network file systems.
        self.path = folder / f"{socket.gethostname()}.sqlite"
        self._memory, self._max_pages, self._warn = memory, disk // _PAGE, warn
        self._is_temporary, self._pid = directory is None, os.getpid()
        self._expiry = time.time() - _MAX_AGE
        self._db: sqlite3.Connection | None = None
        self._inode = 0
        self._lock: int | None = None
        self._nothing_to_evict_for = b""
        with self._tolerate_errors():
            folder.mkdir(0o700, parents=True, exist_ok=True)
            if not _is_private(folder):
                raise UsageError(
                    f"{folder} is not a private directory of this user",
                    hint="remove it, or choose another directory for the feature cache",
                )
            if self._is_temporary:
                self._lock = os.open(folder, os.O_RDONLY)
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(self._lock, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def check_model(self, model: bytes) -> None:
        """Warn if a persistent store holds only the entries of other models."""
        with self._tolerate_errors():
            models = self._connect().execute("SELECT DISTINCT model FROM features").fetchall()
            if models and (model,) not in models and not self._is_temporary:
                self._warn(f"{self.path} holds the features of another model, which are ignored")

    def read(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the intact values that exist for ``keys``."""
        values = {}
        with self._tolerate_errors(), self._connect() as db:
            db.execute("BEGIN")
            query = "SELECT checksum, value FROM features WHERE key = ?"
            for key in keys:
                for checksum, value in db.execute(query, (key,)).fetchall():
                    if not isinstance(value, bytes) or checksum != _checksum(key, value):
                        raise sqlite3.DatabaseError("wrong checksum")
                    values[key] = value
        return values

    def write(
        self, values: Mapping[bytes, bytes], model: bytes, prefix: bytes, obsolete: Sequence[bytes]
    ) -> None:
        """Delete the ``obsolete`` keys, and add as many of ``values`` as fit."""
        rows = [(k, model, prefix, time.time(), _checksum(k, v), v) for k, v in values.items()]
        with self._tolerate_errors(), self._connect() as db:
            free_pages = max(0, shutil.disk_usage(self.path).free - _RESERVE) // _PAGE
            db.execute("BEGIN IMMEDIATE")
            limit = min(self._max_pages, _read_pragma(db, "page_count") + free_pages)
            db.executemany("DELETE FROM features WHERE key = ?", [(key,) for key in obsolete])
            for row in rows:
                needed = len(row[-1]) // (_PAGE - 4) + 8  # allows for splits of the B-trees
                if not self._evict(db, limit - needed, prefix):
                    cause = "has reached disk=" if limit == self._max_pages else "is on a full disk"
                    self._warn(f"{self.path} {cause}, so further samples are not cached")
                    break
                db.execute("INSERT OR REPLACE INTO features VALUES (?, ?, ?, ?, ?, ?)", row)

    def discard(self, prefix: bytes) -> None:
        """Delete all entries of a prefix."""
        with self._tolerate_errors():
            self._connect().execute("DELETE FROM features WHERE prefix = ?", (prefix,))

    def close(self) -> None:
        """Close the file, and delete it if it is temporary and has no other user."""
        if os.getpid() != self._pid:
            return
        self._disconnect()
        if self._lock is not None:
            with contextlib.suppress(OSError):
                fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self.path.unlink()
            os.close(self._lock)
            self._lock = None

    def _evict(self, db: sqlite3.Connection, pages: int, prefix: bytes) -> bool:
        """Evict entries until at most ``pages`` are in use, and return whether that succeeded."""
        query = """DELETE FROM features WHERE rowid IN
            (SELECT rowid FROM features WHERE prefix != ? OR created < ? LIMIT 32)"""
        while _read_pragma(db, "page_count") - _read_pragma(db, "freelist_count") > pages:
            if prefix == self._nothing_to_evict_for:
                return False
            if not db.execute(query, (prefix, self._expiry)).rowcount:
                self._nothing_to_evict_for = prefix
        return True

    def _connect(self) -> sqlite3.Connection:
        """Return the connection, reopening it if another process has replaced the file."""
        if self._db is None or not self.path.exists() or self.path.stat().st_ino != self._inode:
            self._disconnect()
            self.path.parent.mkdir(0o700, parents=True, exist_ok=True)
            if not _is_private(self.path.parent):
                raise PermissionError("its directory is not private")
            self._db = sqlite3.connect(
                self.path, timeout=2, isolation_level=None, check_same_thread=False
            )
            self._inode = self.path.stat().st_ino
            self._db.executescript(
                f"{_SETUP} PRAGMA cache_size = {-(self._memory // 1024)};"
                f"PRAGMA max_page_count = {self._max_pages};"
            )
        return self._db

    def _disconnect(self) -> None:
        if self._db is not None:
            self._db.close()
            self._db = None

    @contextlib.contextmanager
    def _tolerate_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, sqlite3.OperationalError) as error:
            self._disconnect()
            if "locked" not in str(error):
                self._warn(f"cannot use {self.path} ({error}), so features are recomputed")
        except sqlite3.DatabaseError, UnicodeDecodeError:
            self._warn(f"{self.path} is damaged, and is rebuilt")
            with contextlib.suppress(OSError):
                if self.path.stat().st_ino == self._inode:
                    self.path.unlink()
            self._disconnect()


def _is_private(folder: Path) -> bool:
    status = folder.lstat()
    mode = status.st_mode
    return stat.S_ISDIR(mode) and status.st_uid == os.getuid() and not mode & 0o077


def _checksum(key: bytes, value: bytes) -> int:
    return zlib.crc32(value, zlib.crc32(key))


def _read_pragma(db: sqlite3.Connection, name: str) -> int:
    return int(db.execute(f"PRAGMA {name}").fetchone()[0])
