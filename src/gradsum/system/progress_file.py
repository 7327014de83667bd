"""The file in which a worker keeps its totals for its launcher, current even if it is killed."""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

_PREFIX: Final = "progress-"
_EARLIER: Final = "earlier-steps"
_FORMAT: Final = struct.Struct("<qddqqqqqqddq")


class Totals(NamedTuple):
    """What a worker has done since it joined.

    Attributes:
        first: When its first step ended, in monotonic seconds.
        last: When its last step ended.
        served: The bytes that it has sent to the service, before condensing.
        forwarded: The bytes of the collectives that it has passed on to Gloo or NCCL.
        carried: The bytes of the all-gathers and reduce-scatters that the exchange has carried.
        shards_plain: The part of those that it had to deliver to other machines.
        shards_sent: What that part took on the network.
        cached: The size of its gather cache at its last such call.
        shards_waited: The seconds for which its script has waited in these calls.
        shards_host: The part of those in which it worked on them.
        sealed: The bytes of the other calls that the exchange has carried, in a job with keys.
    """

    steps: int
    first: float
    last: float
    served: int
    forwarded: int
    carried: int = 0
    shards_plain: int = 0
    shards_sent: int = 0
    cached: int = 0
    shards_waited: float = 0.0
    shards_host: float = 0.0
    sealed: int = 0

    def add(self, later: Totals) -> Totals:
        """Return the totals of this job and a later one."""
        return Totals(
            self.steps + later.steps,
            self.first if self.steps else later.first,
            later.last if later.steps else self.last,
            self.served + later.served,
            self.forwarded + later.forwarded,
            self.carried + later.carried,
            self.shards_plain + later.shards_plain,
            self.shards_sent + later.shards_sent,
            later.cached or self.cached,
            self.shards_waited + later.shards_waited,
            self.shards_host + later.shards_host,
            self.sealed + later.sealed,
        )


NOTHING: Final = Totals(0, 0.0, 0.0, 0, 0)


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


def read_rank_totals(folder: str | None, rank: int) -> Totals:
    """Return what a rank has done so far in this start of the workers."""
    if folder:
        with suppress(OSError, struct.error):
            return Totals(*_FORMAT.unpack(Path(folder, f"{_PREFIX}{rank}").read_bytes()))
    return NOTHING


def read_earlier_steps(folder: Path) -> int:
    """Return the steps that the job took before the workers of ``folder`` started."""
    try:
        return max(int(file.name.rpartition("-")[2]) for file in folder.glob(f"{_EARLIER}-*"))
    except OSError, ValueError:
        return 0


def write_earlier_steps(folder: Path, steps: int) -> None:
    """Raise that count to ``steps``. It is a file's name, so that all ranks can write at once."""
    if steps:
        with suppress(OSError):
            (folder / f"{_EARLIER}-{steps}").touch()


def count_all_steps(folder: Path) -> int:
    """Return the steps of the workers of ``folder`` and of all earlier starts."""
    own = max((worker.steps for worker in read_totals(folder)), default=0)
    return read_earlier_steps(folder) + own
