"""Flight recorder: keeps the last events of a process, and writes them to a file when it stalls.

- An event costs a fraction of a microsecond. It holds no payload, key or token.
- A file is complete or does not exist, and only its owner can read it. A process has one file,
  which the next record replaces.
- Errors are only logged: the recorder must not crash the process that it observes.
- One thread records and writes. ``ask`` may be called by any thread and by signal handlers, so it
  takes no lock.
"""

from __future__ import annotations

import json
import logging
import os
import re
import socket
import stat
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.tracing.flight import FORMAT, Event, Head
from gradsum.tracing.places import Frame, find_script_frame, list_frames
from gradsum.tracing.trace import clock_name, require_writable

EVENTS: Final = 4096  # events kept per process

# files kept in the default directory; other directories are never cleaned up
MAX_FILES: Final = 100

STALL_INTERVAL: Final = 60.0  # minimum seconds between two records triggered by stalls

# seconds within which requests from peers count as the same stall
PEER_REQUEST_INTERVAL: Final = 1.0

WRITE_TIMEOUT: Final = 1.0
"""Seconds to wait for a record to be written; too short for peers to notice a missed heartbeat."""

FRAMES: Final = 20  # innermost stack frames recorded per thread
_FRAME: Final = re.compile(r"(.*):(\d{1,9}) (.*)")

log = logging.getLogger("gradsum.flight")


def default_folder() -> Path:
    """Return the directory for flight records when the ``flight`` setting is unset."""
    return Path(tempfile.gettempdir()) / f"gradsum-flight-{os.getuid()}"


class FlightRecorder:
    """A ring buffer of a process's recent events that can be dumped to a file for debugging."""

    def __init__(self, role: str, folder: str | None) -> None:
        """Create an empty recorder that dumps to ``folder``, or to the default directory.

        Raise ConfigError if ``folder`` is given and is not writable.
        """
        self.role = role
        self._folder = None if folder is None else Path(folder)
        self._events: deque[tuple[Any, ...]] = deque(maxlen=EVENTS)
        self._asked = ""
        self._announced = ""  # the file that was already logged
        self._writer: threading.Thread | None = None
        self._stall = -STALL_INTERVAL  # when a file was last written because of a stall
        if self._folder is not None:
            require_writable(self._folder, "flight")

    def note(
        self,
        kind: str,
        key: int | None = None,
        slice_: int | None = None,
        version: int | None = None,
        peer: int | None = None,
        text: str = "",
    ) -> None:
        """Add a timestamped event to the ring buffer. ``peer`` is the server or rank involved."""
        self._events.append((time.monotonic(), kind, key, slice_, version, peer, text))

    def ask(self, reason: str) -> None:
        """Ask the recorder's own thread to write a flight record. Safe in signal handlers."""
        self._asked = reason

    def asked(self) -> str:
        """Return and clear the reason of a pending request for a record, or "" if none."""
        reason, self._asked = self._asked, ""
        return reason

    def stalled(self, since: float, now: float) -> bool:
        """Return whether to write a flight record for the stall that began at time ``since``.

        Each stall is recorded at most once, and records are rate-limited.
        """
        return self._mark_if_due(self._stall < since and now - self._stall >= STALL_INTERVAL, now)

    def told(self, now: float) -> bool:
        """Return whether to honor a peer's request for a record: not if one was just written."""
        return self._mark_if_due(now - self._stall >= PEER_REQUEST_INTERVAL, now)

    def _mark_if_due(self, due: bool, now: float) -> bool:
        self._stall = now if due else self._stall
        return due

    def write(
        self,
        reason: str,
        number: int | None,
        about: Callable[[], Mapping[str, Any]],
        name: Callable[[int], str],
    ) -> None:
        """Write the record on a background thread, and wait at most WRITE_TIMEOUT seconds.

        Args:
            reason: what triggered the record.
            number: the rank or server index, if known.
            about: returns the header fields, including pending operations.
            name: maps a key to its tensor name.
        """
        if self._writer is not None and self._writer.is_alive():
            return
        place = self.role if number is None else f"{self.role}-{number}"
        host = re.sub(r"[^\w.-]", "_", socket.gethostname())
        file = f"{place}-{host}-{os.getpid()}.jsonl"
        try:
            lines = list(self._lines(reason, number, about(), name))
            self._writer = threading.Thread(target=self._save, args=(file, lines), daemon=True)
            self._writer.start()
            self._writer.join(WRITE_TIMEOUT)
        except Exception as error:  # also from ``about``: the caller may be failing already
            log.warning("could not create the flight record: %r", error)

    def _save(self, file: str, lines: list[str]) -> None:
        try:
            folder = self._folder or _private_directory(default_folder())
            _replace(folder / file, lines)
            if self._folder is None:
                _delete_oldest(folder)
        except OSError as error:
            log.warning("the flight record cannot be written: %s", error)
        else:
            level = logging.DEBUG if file == self._announced else logging.INFO  # it was replaced
            if FAILOVER_VARIABLE in os.environ:  # every loss of a machine writes them
                level = logging.DEBUG
            self._announced = file
            text = "flight record written: %s; see gradsum doctor --flight %s"
            log.log(level, text, file, folder)

    def _lines(
        self, reason: str, number: int | None, about: Mapping[str, Any], name: Callable[[int], str]
    ) -> Iterator[str]:
        events = list(self._events)
        head = Head(
            FORMAT,
            self.role,
            number,
            reason,
            socket.gethostname(),
            os.getpid(),
            clock_name(),
            time.monotonic(),
            time.time(),
            len(events),
            _stacks(),
            **about,
        )
        parts = ("waiting", "rounds", "seen")
        open_ = {part: [item._asdict() for item in getattr(head, part)] for part in parts}
        yield json.dumps(head._asdict() | open_) + "\n"
        for event in events:
            found = Event._make((*event, "" if event[2] is None else name(event[2])))
            line = {name: v for name, v in found._asdict().items() if v is not None and v != ""}
            yield json.dumps(line) + "\n"


def _stacks() -> dict[str, tuple[str, ...]]:
    """Return the stacks of the other threads, innermost frame last."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    return {
        names.get(ident, str(ident)): _format_stack(list_frames(frame))
        for ident, frame in sys._current_frames().items()
        if ident != threading.get_ident()
    }


def _format_stack(frames: list[Frame]) -> tuple[str, ...]:
    """Return the innermost frames, after the script's if a library has called deeper than those."""
    kept, script = frames[-FRAMES:], find_script_frame(frames)
    if script is not None and script < len(frames) - FRAMES:
        kept = [frames[script], *kept[1:]]
    return tuple(f"{frame.file}:{frame.line} {frame.function}" for frame in kept)


def parse_stack(lines: Iterable[str]) -> list[Frame]:
    """Return the frames of a thread in a flight record."""
    matches = (_FRAME.fullmatch(line) for line in lines)
    return [Frame(match[3], match[1], int(match[2])) for match in matches if match]


def _private_directory(folder: Path) -> Path:
    """Create the directory if needed and return it.

    Raise OSError unless it is private to this user, since other users can predict its name.
    """
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    found = folder.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        raise PermissionError(f"{folder} is not a private directory; set GRADSUM_FLIGHT")
    return folder


def _replace(path: Path, lines: list[str]) -> None:
    partial = path.with_name(f".{path.name}.part")
    partial.unlink(missing_ok=True)  # left by a process that was killed while writing
    descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            file.writelines(lines)
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def _delete_oldest(folder: Path) -> None:
    """Delete the oldest flight record files, tolerating concurrent deletion by other processes."""
    ages: list[tuple[float, Path]] = []
    for path in folder.iterdir():
        with suppress(FileNotFoundError):
            ages.append((path.stat().st_mtime, path))
    for _, path in sorted(ages)[:-MAX_FILES]:
        path.unlink(missing_ok=True)
