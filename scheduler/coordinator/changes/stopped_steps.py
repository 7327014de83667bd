"""Detects programs that push tensors without passing fence points.

A fence at a later step is never reached by such a program, so its plan changes at an immediate
fence instead (E10). A long step is told apart by its bytes: it pushes each tensor about once.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from gradsum.scheduler.coordinator.members.member import Member

MIN_SECONDS: Final = 1.0  # for which a worker's step must stand still
MIN_PASSES: Final = 2  # times the bytes of all tensors that it must push meanwhile

FIRST_STEP_SECONDS: Final = 10.0
"""Seconds after which any number of bytes is enough, if a worker has never passed a fence point.
It may push only some of the tensors, or new ones with each call."""


class _Mark(NamedTuple):
    """When a worker was first seen at a step, and the plain bytes that it had pushed by then."""

    step: int
    time: float
    pushed: int


class StoppedSteps:
    """Compares the workers' steps with the bytes that they push."""

    def __init__(self) -> None:
        self._marks: dict[int, _Mark] = {}  # by incarnation

    def detect(self, workers: Iterable[Member], nbytes: int, now: float) -> bool:
        """Return whether a worker pushes tensors while its step stands still.

        Call it periodically. ``nbytes`` is the size of all of the job's tensors.
        """
        before, self._marks, found = self._marks, {}, False
        for worker in workers:
            mark = before.get(worker.incarnation)
            if mark is None or mark.step != worker.step:
                mark = _Mark(worker.step, now, worker.pushed_plain)
            self._marks[worker.incarnation] = mark
            seconds, pushed = now - mark.time, worker.pushed_plain - mark.pushed
            found |= seconds >= MIN_SECONDS and pushed > MIN_PASSES * nbytes
            found |= seconds >= FIRST_STEP_SECONDS and pushed > 0 and not worker.step
        return found
