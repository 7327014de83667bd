"""The notes that a launcher keeps for its workers from one start to the next.

They are kept in memory and in a file, since a worker in a container may not reach the first, and
the second may be deleted. Each copy begins with the job's progress, and continues with lines of
JSON, of which the last one for each key counts.
"""

from __future__ import annotations

import json
import os
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from gradsum.system.paths import is_memfd

VARIABLE: Final = "_GRADSUM_RUN_NOTES"
RETURNED: Final = "returned"  # a run, and the directory that this machine had at its first start
_HEADER: Final = struct.Struct("<qqq")
_IDENTITY: Final = "identity"
_ORIGIN: Final = "origin "

Progress = tuple[int, int, int]
"""The number of a State in its script, its step and its epoch."""

NO_PROGRESS: Final[Progress] = (0, 0, 0)


class Identity(NamedTuple):
    """What one machine knows about its run.

    Attributes:
        run: The ID that a first launch gets, and that its failovers and restarts keep.
        is_founder: Whether the machine has taken part in the first start.
        origins: The keys of the checkpoints from which the run has begun.
    """

    run: str
    is_founder: bool
    origins: tuple[str, ...] = ()


class RunNotes:
    """Reads and writes the notes. Without a copy that can be opened, it keeps nothing."""

    def __init__(self, paths: Sequence[str]) -> None:
        self._paths = tuple(paths)
        self._parsed: tuple[int, dict[str, Any]] = 0, {}  # with the size of the notes then

    @classmethod
    def create(cls, paths: Sequence[str]) -> RunNotes:
        """Create empty notes with a copy at each path."""
        for path in paths:
            with suppress(OSError):
                Path(path).write_bytes(_HEADER.pack(*NO_PROGRESS))
        return cls(paths)

    @classmethod
    def find(cls, env: Mapping[str, str]) -> RunNotes:
        """Return the notes of the launcher that has set this environment."""
        paths = [unquote(word) for word in env.get(VARIABLE, "").split(":") if word]
        # In another PID namespace, such a path may lead to a file of an unrelated process.
        return cls([p for p in paths if not p.startswith("/proc/") or is_memfd(Path(p))])

    @property
    def variables(self) -> dict[str, str]:
        """The environment by which workers find the notes."""
        return {VARIABLE: ":".join(quote(os.fsencode(path)) for path in self._paths)}

    def write_value(self, key: str, value: Any) -> None:
        """Set the value of a key."""
        self._write(b"\n" + json.dumps([key, value]).encode(), os.O_APPEND)

    def read_values(self) -> dict[str, Any]:
        """Return the last value of each key."""
        data, values = max(self._read(-1), key=len, default=b""), {}
        if len(data) == self._parsed[0]:
            return self._parsed[1]
        for line in data[_HEADER.size :].split(b"\n"):
            with suppress(ValueError):  # its writer was killed, or the disk is full
                key, value = json.loads(line)
                values[key] = value
        self._parsed = len(data), values
        return values

    def write_identity(self, identity: Identity) -> None:
        """Note the run of this machine."""
        self.write_value(_IDENTITY, identity[:2])
        for origin in identity.origins:
            self.add_origin(identity.run, origin)

    def add_origin(self, run: str, origin: str) -> None:
        """Note the key of a checkpoint from which a run has begun."""
        self.write_value(_ORIGIN + origin, run)

    def read_identity(self) -> Identity | None:
        """Return the run of this machine, if it has one."""
        values = self.read_values()
        if _IDENTITY not in values:
            return None
        run, is_founder = values[_IDENTITY]
        keys = [key for key, value in values.items() if key.startswith(_ORIGIN) and value == run]
        return Identity(run, is_founder, tuple(key.removeprefix(_ORIGIN) for key in keys))

    def write_progress(self, progress: Progress) -> None:
        """Note the last step boundary that this machine has passed."""
        if not self._paths:
            return
        with suppress(struct.error, TypeError):  # a script may assign anything to its counters
            self._write(_HEADER.pack(*progress), 0)

    def read_progress(self) -> Progress:
        """Return the last step boundary that this machine has passed."""
        headers = [each for each in self._read(_HEADER.size) if len(each) == _HEADER.size]
        return max(map(_HEADER.unpack, headers), default=NO_PROGRESS)

    def _write(self, data: bytes, flags: int) -> None:
        for path in self._paths:
            with suppress(OSError), open(os.open(path, os.O_WRONLY | flags), "wb", 0) as file:
                file.write(data)

    def _read(self, size: int) -> list[bytes]:
        copies = []
        for path in self._paths:
            with suppress(OSError), open(path, "rb") as file:
                copies.append(file.read(size))
        return copies
