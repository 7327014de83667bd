"""One rank of a job under faults: sums without end, checks every element, says how far it is.

FOLDER: there it writes ``PID.steps``: its rank and its first step, which is not 1 if it came to a
running job, and a line for each step that it has finished: the step, which ranks every element has
counted and which any element has (as bits), and a hash of all results. The job ends at the step in
which some rank sees the file ``end``: all ranks hear of it by a sum. At SIGTERM it leaves.
"""

from __future__ import annotations

import os
import sys
import time
import zlib
from pathlib import Path
from typing import Any, Final

import numpy as np

from gradsum import config, log
from gradsum.errors import PeerLost
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.session.signals import leave_on_sigterm
from tests.chaos.verdict import Line, counted
from tests.e2e.plain_worker import Plain, spec
from tests.sim.oracle import Array, Box, payload

THIN: Final = spec("thin", 8 * 2_560)
"""One row of 64 in eight has numbers, those of ROWS: it travels without its zeros."""
ROWS: Final = spec("thin", 2_560)
TENSORS: Final = (
    spec("large", 70_000),
    spec("even", 16_384, dtype="int32"),
    spec("odd", 33, dtype="float64"),
    THIN,
)
END: Final = spec("end", 1)
ROOT: Final = spec("root", 20_001, kind="broadcast", root=0)
OFTEN: Final = 16
"""Steps from one broadcast to the next, and from one new tensor to the next."""


def used(elements: Array, version: int) -> Array:
    """The rows of THIN that have numbers: others in each version."""
    return elements.reshape(-1, 8, 64)[:, version % 8]


def only_rows(box: Box, version: int) -> Box:
    """These rows of a sum; all others must be zero."""
    found = Box(ROWS)
    for name in ("values", "writes", "members"):
        getattr(found, name)[:] = used(getattr(box, name), version).reshape(-1)
    if np.count_nonzero(box.values) != np.count_nonzero(found.values):
        raise ValueError(f"version {version} of 'thin': not zero where all ranks pushed zeros")
    return found


class Rank:
    """Does steps until the end."""

    def __init__(self, folder: Path, plain: Plain) -> None:
        self._end = folder / "end"
        self._plain = plain
        self._session = plain.session
        self._keys = dict(zip((*TENSORS, ROOT), self._plain.register(*TENSORS, ROOT), strict=True))
        self._plain.register(END)
        self._root_lives = True
        self._fence = 0
        self._file = folder / f"{os.getpid()}.steps"

    def run(self) -> None:
        """Until the end of the job, or of this rank in it."""
        session = self._session
        if session.outside:
            session.enter()
            self._meet()
        session.loop()
        step = self._plain.catch_up(END)
        with self._file.open("wb", buffering=0) as self._lines:
            self._lines.write(f"{session.rank} {step + 1}\n".encode())
            while not self._step(step := step + 1):
                session.pass_fence_point()
                self._meet()
                time.sleep(0.002)  # a model would compute here, and other processes need the cores

    def _meet(self) -> None:
        """Behind a fence at which somebody may have come: one word on whether rank 0 still is the
        root that all have known."""
        if self._session.roster.fence != self._fence:
            self._fence = self._session.roster.fence
            lives = self._session.gather(f"root at fence {self._fence}", self._root_lives)
            self._root_lives = all(lives.values())

    def _step(self, step: int) -> bool:
        """One round of every tensor; whether it was the last."""
        everywhere, anywhere, digest = -1, 0, 0
        rounds = [self._push(tensor, step) for tensor in self._tensors(step)]
        ending = self._plain.push("end", np.array([self._end.exists()], np.float32))
        for tensor, box, version, handle in rounds:
            handle.wait(60.0)
            key = self._keys[tensor]
            if tensor is THIN:
                tensor, box = ROWS, only_rows(box, version)
            every, some = counted(tensor, key, version, box)
            everywhere, anywhere = everywhere & every, anywhere | some
            digest = zlib.crc32(box.values.data, zlib.crc32(box.members.data, digest))
        if step % OFTEN == 0 and self._root_lives:
            self._broadcast(step // OFTEN)
        last = bool(ending.wait(60.0)[0])
        self._lines.write(str(Line(step, everywhere, anywhere, digest)).encode())
        return last

    def _tensors(self, step: int) -> list[TensorSpec]:
        """All that are summed in this step; now and then there is a new one."""
        if step % OFTEN == 1:
            new = spec(f"new {step}", 5, first=1)
            self._keys[new] = self._plain.register(new)[0]
            return [*TENSORS, new]
        return list(TENSORS)

    def _push(self, tensor: TensorSpec, step: int) -> tuple[TensorSpec, Box, int, Any]:
        version = step if tensor in TENSORS else 1
        key, box = self._keys[tensor], Box(tensor)
        rank = self._session.rank
        source = payload(tensor, key, rank, version)
        if tensor is THIN:
            source[:] = 0
            used(source, version)[:] = payload(ROWS, key, rank, version).reshape(-1, 64)
        handle = self._session.submit(key, version, source.data.cast("B"), box)
        return tensor, box, version, handle

    def _broadcast(self, version: int) -> None:
        """From rank 0, while it lives; its loss must be told to all who wait for it."""
        key, box = self._keys[ROOT], Box(ROOT)
        given = payload(ROOT, key, 0, version)
        root = self._session.rank == 0
        source = given.data.cast("B") if root else None
        handle = self._session.submit(key, version, source, None if root else box)
        try:
            handle.wait(60.0)
        except PeerLost:
            self._root_lives = False
            return
        if not root and not np.array_equal(box.values, given):
            raise ValueError(f"broadcast {version} is not what rank 0 has sent")


def main(folder: Path) -> None:
    settings = config.load({}, os.environ)
    log.setup(settings.log_level, settings.log_format, f"[w{settings.rank}]")
    plain = Plain(settings)
    leave_on_sigterm(plain.session)
    try:
        Rank(folder, plain).run()
    except Exception as error:
        plain.session.abort(f"{type(error).__name__}: {error}")
        raise
    finally:
        plain.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
