"""The file in which a worker keeps its totals for its launcher, current even if it is killed."""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

_PREFIX: Final = "progress-"
_FORMAT: Final = struct.Struct("<qddqq")


class Totals(NamedTuple):
    """What a worker has done since it joined.

    Attributes:
        first: When its first step ended, in monotonic seconds.
        last: When its last step ended.
        served: The bytes that it has sent to the service, before condensing.
        forwarded: The bytes of the collectives that it has passed on to Gloo or NCCL.
    """

    steps: int
    first: float
    last: float
    served: int
    forwarded: int


class ProgressFile:
    """Writes one rank's totals. Without a folder that can be written, it does nothing."""

    def __init__(self, folder: str | None, rank: int) -> None:
        self._file: int | None = None
        self._pid = os.getpid()
        if folder:
            with suppress(OSError):
                path = Path(folder, f"{_PREFIX}{rank}")
                self._file = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)

    def write(self, totals: Totals) -> None:
        """Replace the file's content, except in a forked child."""
        if self._file is not None and os.getpid() == self._pid:
            with suppress(OSError):
                os.pwrite(self._file, _FORMAT.pack(*totals), 0)

    def close(self) -> None:
        """Stop writing."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):
                os.close(file)


def read_totals(folder: Path) -> list[Totals]:
    """Return the totals of the workers that have used ``folder``."""
    found = []
    for path in folder.glob(f"{_PREFIX}*"):
        with suppress(OSError, struct.error):
            found.append(Totals(*_FORMAT.unpack(path.read_bytes())))
    return found
