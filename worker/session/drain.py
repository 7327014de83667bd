"""Drain: ends the training loop of a rank that is preempted, or whose job is (E6)."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Any, Final, NoReturn

from gradsum.errors import PeerLost
from gradsum.ranges import format_ranges
from gradsum.scheduler.members.nodes import NODE
from gradsum.worker.network.job_state import JobState
from gradsum.worker.protocol.drain import find_last_leavers

_LOG = logging.getLogger("gradsum.worker")

_LEAVING: Final = "leaving the job as asked"  # by which a launcher tells leaving from finishing
_RESUME: Final = "start the job again from its last checkpoint"


class Drain:
    """Decides at each fence point whether the training thread goes on.

    Attributes:
        is_last: Whether all ranks have stopped at the last fence point. They can still save.
    """

    def __init__(
        self, job: JobState, gather: Callable[[str, Any], dict[int, Any]], stall_timeout: float
    ) -> None:
        self.is_last = False
        self._job, self._gather, self._stall_timeout = job, gather, stall_timeout

    def stop_if_due(self, now: float, fence: int, *, told: bool, waited: bool) -> None:
        """Raise SystemExit if this rank leaves here, or PeerLost if others end the job here.

        Args:
            now: When the rank arrived at this fence point.
            fence: The last fence that it had passed by then.
            told: Whether it had asked the coordinator to release it by then.
            waited: Whether it has waited here for a fence, even an abandoned one.
        """
        job, gate, roster = self._job, self._job.step_gate, self._job.roster
        self.is_last, has_passed = False, roster.fence != fence
        if has_passed and roster.joined:
            return  # the new ranks may need this one's state
        if has_passed and gate.loops and job.elastic:
            self._stop_together(self._gather(f"leavers at fence {roster.fence}", told))
        elif has_passed and told:
            self.exit()
        # The others count on this rank up to a fence that is on its way, however long steps take.
        has_fence = gate.loops and (waited or gate.is_announced)
        if gate.must_leave(now - self._stall_timeout if has_fence else now):
            self.exit()

    def _stop_together(self, asked: dict[int, bool]) -> None:
        job = self._job
        if not (leaving := find_last_leavers(asked, job.least, job.notes.get(NODE, 1))):
            return
        self.is_last = True
        if job.rank in leaving or job.step_gate.is_asked:
            self.exit()
        raise PeerLost(
            f"rank {format_ranges(leaving)} has left the job on request, so fewer than the "
            f"{job.least} workers of --min-workers remain",
            peer=f"worker {leaving[0]}",
            hint=_RESUME,
        )

    def exit(self) -> NoReturn:
        """Raise SystemExit with code 0, since this rank was asked to leave."""
        report_leaving()
        raise SystemExit(0)


def report_leaving() -> None:
    """Tell the launcher that this worker has not finished its work, at any log level."""
    if _LOG.isEnabledFor(logging.INFO):
        _LOG.info(_LEAVING)
    else:
        sys.stderr.write(f"{_LEAVING}\n")
