"""The journal's file: locked, append-only, and on disk before any message depends on it.

- The file is locked while its coordinator runs, and is unlocked even if it crashes.
- After a failed write the end of the file is not reliable, so nothing is appended to it. The whole
  state is written to a new file that replaces the old one; this is retried every second.
- The same compaction keeps the file short.
- The file holds members' tokens, so only its owner can read it.
- A launcher's journal is a memfd, so that its job depends on no disk.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import logging
import os
from pathlib import Path
from typing import Any, Final

from gradsum.errors import ConfigError
from gradsum.scheduler.coordinator.journal.encoding import HEAD, JournalContents, frame, read
from gradsum.scheduler.coordinator.journal.memory import MemoryLog
from gradsum.scheduler.coordinator.members.durable_state import DurableState, Named
from gradsum.system.durability import create_beside, sync_directory
from gradsum.system.paths import is_memfd

_LOG = logging.getLogger("gradsum.coordinator")

RETRY: Final = 1.0  # seconds between two attempts to rewrite the file after a failure

SLACK: Final = 1 << 20  # bytes that the file may exceed twice its compacted length


class DamagedJournal(ConfigError):
    """The content of a journal is corrupt, or has a format that this release does not know."""


class JournalFile:
    """An open, locked journal.

    ``durable`` is the state it describes, and ``failure`` is the current write error, or "" if
    there is none.
    """

    def __init__(self, path: Path) -> None:
        """Open, lock and replay a journal. Raise ConfigError if it is invalid or in use."""
        self.failure = ""
        self.durable = DurableState()
        self.path = path
        self._waiting: list[Any] = []
        self._size = self._limit = 0
        self._retry = float("-inf")
        try:
            with contextlib.ExitStack() as on_error:
                self._file = _locked(path)
                on_error.callback(os.close, self._file)
                self._memory = MemoryLog(self._file) if is_memfd(path) else None
                data = self._memory.read() if self._memory else path.read_bytes()
                found = _decode(path, data)
                on_error.pop_all()
        except OSError as error:
            raise ConfigError(
                f"cannot open journal {path}: {error.strerror}",
                hint="--journal must name a writable file on a local disk",
            ) from None
        for record in found.records:
            self.durable.apply(record)
        if found.end < len(data):
            _LOG.warning(
                "journal %s: ignoring the last %d bytes, left by a truncated write",
                path,
                len(data) - found.end,
            )

    def close(self) -> None:
        """Close and unlock the journal file, so that another coordinator can open it."""
        os.close(self._file)

    def delete(self) -> None:
        """Close and remove the journal of a job that has ended."""
        self.close()
        self.path.unlink(missing_ok=True)

    def append(self, record: Any) -> None:
        """Queue a journal record for the next ``flush``.

        The caller has applied it to ``durable``.
        """
        self._waiting.append(record)

    def write_registration(self, named: Named) -> None:
        """Write a tensor registration to disk before the core applies it.

        If the write fails, the registration is applied only if it adds no new tensors.
        """
        self._waiting.append(named)
        self.flush()
        if not self.failure or not named.specs:
            self.durable.apply(named)

    def flush(self) -> None:
        """Write the queued records. Afterwards they are on disk, or ``failure`` says why not."""
        waiting, self._waiting = self._waiting, []
        if not waiting or self.failure:
            return
        data = frame(waiting)
        try:
            self._size += self._memory.append(data) if self._memory else _write(self._file, data)
        except OSError as error:
            self._failed(error)

    def compact_if_due(self, now: float) -> None:
        """Compact the journal if needed: at startup, after a write error, or when it has grown."""
        if now < self._retry or (self._size < self._limit and not self.failure):
            return
        self._retry = now + RETRY
        try:
            self._rewrite()
        except OSError as error:
            self._failed(error)
            return
        if self.failure:
            _LOG.warning("journal %s can be written again", self.path)
            self.failure = ""

    def _failed(self, error: OSError) -> None:
        cause = error.strerror or str(error)
        if not self.failure:
            _LOG.error(
                "journal %s cannot be written: %s. Training continues; new tensors "
                "are refused, and a coordinator restarted now would miss the latest "
                "changes",
                self.path,
                cause,
            )
        self.failure = cause

    def _rewrite(self) -> None:
        data = HEAD + b"".join(frame([r]) for r in self.durable.records())
        if self._memory:
            self._size = self._memory.replace(data)
        else:
            self._replace_file(data)
        self._limit = 2 * self._size + SLACK

    def _replace_file(self, data: bytes) -> None:
        new, file = create_beside(self.path, 0o600, os.O_RDWR | os.O_APPEND)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            size = _write(file, data)
            new.replace(self.path)
        except OSError:
            os.close(file)
            new.unlink(missing_ok=True)
            raise
        os.close(self._file)
        self._file = file
        self._size = size
        sync_directory(self.path.parent)


class JournalFiles:
    """Opens the jobs' journals beside that of ``--journal``. An error raises ConfigError."""

    def open(self, path: Path) -> JournalFile | None:
        """Open a journal with the state that it holds."""
        return JournalFile(path)

    def create(self, path: Path) -> JournalFile | None:
        """Open an empty journal."""
        path.unlink(missing_ok=True)
        return JournalFile(path)


def name_journal(stem: Path, job: str) -> Path:
    """Return the path of one job's journal in a service of several jobs."""
    digest = hashlib.sha256(job.encode(errors="replace")).hexdigest()[:32]
    return stem.with_name(f"{stem.name}.{digest}")


def peek(path: Path) -> DurableState:
    """Return the state in a journal without locking it, or an empty one if it cannot be read."""
    durable = DurableState()
    with contextlib.suppress(OSError, ConfigError):
        for record in read(path.read_bytes()).records:
            durable.apply(record)
    return durable


def _decode(path: Path, data: bytes) -> JournalContents:
    try:
        return read(data)
    except ConfigError as error:
        text = f"cannot use journal {path}: {error.message}"
        raise DamagedJournal(text, hint=error.hint) from None


def _open(path: Path) -> int:
    append = 0 if is_memfd(path) else os.O_APPEND
    return os.open(path, os.O_RDWR | os.O_CREAT | append | os.O_CLOEXEC, 0o600)


def _write(file: int, data: bytes) -> int:
    """Write and fsync all of ``data``, and return its length."""
    view = memoryview(data)
    while view:
        view = view[os.write(file, view) :]
    os.fsync(file)
    return len(data)


def _locked(path: Path) -> int:
    """Open and lock a file. If it is already locked, raise ConfigError naming the holder."""
    while True:
        file = _open(path)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(file)
            raise ConfigError(
                f"cannot use journal {path}: it is in use by {_holder(path)}",
                hint="stop that coordinator first, or give this one its own journal",
            ) from None
        except OSError:
            os.close(file)
            raise
        if path.exists() and os.path.samestat(os.fstat(file), path.stat()):
            return file
        os.close(file)  # another process has replaced the file since it was opened


def _holder(path: Path) -> str:
    """Return the process that last wrote to a journal."""
    service = peek(path).service
    return service.holder if service else "another process"
