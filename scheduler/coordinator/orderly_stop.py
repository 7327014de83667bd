"""Lets a job with ``autosave`` save before it is stopped, and reports what it has saved (E20).

1. All workers get a StopOrder. No fence completes until each has repeated it in a heartbeat, so
   they agree on the first fence that follows it.
2. They save at that step boundary. None of them exits yet, so their launchers keep all daemons.
3. Once all have reported their save, the job fails with the error of the stop.

A job that cannot reach such a boundary fails at once, and its nodes save as survivors do.
"""

from __future__ import annotations

import math
from typing import Any, Final

from gradsum.errors import GradsumError, PeerLost, Refused, Unreachable
from gradsum.proto.control import Failed, StatusReply, Waiting
from gradsum.scheduler.coordinator.changes.fence import Change
from gradsum.scheduler.coordinator.changes.next_plan import frozen_reason
from gradsum.scheduler.coordinator.job import RunningJob
from gradsum.scheduler.coordinator.members.gather import failed
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member, MemberState
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.stop_notes import (
    SAVE_STATUS,
    STOP_ORDER,
    STOPPED,
    SavePhase,
    SaveStatus,
    StopOrder,
    decode_status,
)

_INTERVAL: Final = 0.5  # seconds between repetitions of the order and of the report
_MAX_FOLLOWERS: Final = 16
_MAX_PLACES: Final = 64
_UNSAVED: Final = (SavePhase.TRAINING, SavePhase.SAVING, SavePhase.ENDING)


def build_signal_error(reason: str) -> Unreachable:
    """Return the error for the workers of a coordinator that exits."""
    hint = "start the coordinator and the job again"
    return Unreachable(f"the coordinator was stopped by {reason}", hint=hint)


def _read_status(worker: Member) -> SaveStatus:
    return decode_status(worker.info.get(SAVE_STATUS)) or SaveStatus()


def has_unsaved_steps(members: Membership) -> bool:
    """Return whether a worker with ``autosave`` has yet to save its last steps."""
    workers = (members.workers[rank] for rank in members.ranks(*PARTICIPATING))
    return any(_read_status(worker).phase in _UNSAVED for worker in workers)


class OrderlyStop:
    """The stop of one job, from the request until the job is over.

    Attributes:
        obstacle: Why the job has ended without a save at a step boundary, or "".
    """

    def __init__(
        self, config: Config, members: Membership, outbox: Outbox, order: StopOrder, now: float
    ) -> None:
        self.order = order
        self.obstacle = ""
        self._config = config
        self._members = members
        self._outbox = outbox
        self._job_name = members.job or ""
        self._lost = members.ranks(MemberState.LOST)  # their disks may have gone with them
        self._changed_at = now  # when a worker last passed a step, or began or ended a save
        self._progress: list[tuple[int, str]] = []
        self._order_due = -math.inf
        self._report_due = -math.inf
        self._followers: dict[bytes, int] = {}  # the ``req`` of each command that waits

    def _list_workers(self) -> list[Member]:
        return [self._members.workers[rank] for rank in sorted(self._members.ranks(*PARTICIPATING))]

    def _has_older_loop(self) -> bool:
        """Return whether a worker has a State, but is of a release that reports no saves."""
        workers = self._members.workers.values()
        return any(worker.report.loops and SAVE_STATUS not in worker.info for worker in workers)

    def build_failure(self) -> Failed:
        """Return the error with which the job ends."""
        if self.order.signal:
            return failed(0, build_signal_error(self.order.signal))
        # A node of 0.9.0 saves after Refused, and its launcher knows a stop by the message.
        kind = Refused if self._has_older_loop() else GradsumError
        hint = "an administrator stopped the job; restart it if that was a mistake"
        return failed(0, kind(f"job {self._job_name!r} {STOPPED}", hint=hint))

    def record_failure(self, failure: Failed) -> Failed:
        """Note that the job fails, and return its error. A loss must not lead to a restart."""
        own = self.build_failure()
        if failure == own:
            return own
        self.obstacle = self.obstacle or failure.message
        return own if failure.kind == PeerLost.__name__ else failure

    def advance(self, job: RunningJob, now: float) -> bool:
        """Lead the job to a step boundary, and return whether it must end now."""
        if not has_unsaved_steps(self._members):
            return True
        workers = self._list_workers()
        progress = [(worker.step, _read_status(worker).phase) for worker in workers]
        if progress != self._progress:
            self._progress = progress
            self._changed_at = now
        self.obstacle = self.obstacle or self._find_obstacle(job, workers, now)
        if self.obstacle:
            return True
        text = self.order.encode()
        untold = [worker for worker in workers if worker.info.get(STOP_ORDER) != text]
        if untold and now >= self._order_due:
            self._order_due = now + _INTERVAL
            for worker in untold:
                self._outbox.worker(worker.rank, Waiting(text))
        for rank in self._members.ranks(MemberState.JOINING):
            self._members.workers[rank].ready = False  # its handover would only delay the save
        job.is_held = bool(untold)
        job.plans.shortage.is_closing = True
        if self._needs_fence(job):
            job.plans.fences.request(Change())
        return False

    def _needs_fence(self, job: RunningJob) -> bool:
        plans = job.plans
        if plans.fences.pending or plans.proposal is not None:
            return False
        return job.last_step_fence <= self.order.fence

    def _find_obstacle(self, job: RunningJob, workers: list[Member], now: float) -> str:
        if self._has_older_loop():
            return "some of its workers are of an older release"
        if all(now - max(worker.heard, worker.alive) > self._config.lease for worker in workers):
            return "its workers are silent"
        if now - self._changed_at > self._config.stall_timeout:
            return f"no step or save has ended in {self._config.stall_timeout:g} s (stall_timeout)"
        if all(_read_status(worker).phase != SavePhase.TRAINING for worker in workers):
            return ""
        if job.plans.awaiting_server:
            return "it has no server left"
        return frozen_reason(job.registry.table)

    def awaits_save(self, now: float) -> bool:
        """Return whether a command waits for a node that saves although the job has failed."""
        if not self._followers or now - self._changed_at > self._config.stall_timeout:
            return False
        workers = (worker for worker in self._list_workers() if worker.closed is None)
        return any(_read_status(worker).phase == SavePhase.SAVING for worker in workers)

    def record_end(self, now: float) -> None:
        """Begin the time in which nodes may save on their own."""
        self._changed_at = now

    # -- for the command ------------------------------------------------------------------------

    def add_follower(self, peer: bytes, req: int) -> None:
        """Send the reports to a command too, in place of the oldest one if there are many."""
        self._followers[peer] = req
        if len(self._followers) > _MAX_FOLLOWERS:
            del self._followers[next(iter(self._followers))]
        self._report_due = -math.inf

    def report_if_due(self, now: float, *, has_failed: bool) -> None:
        """Tell the commands how far the stop is."""
        if not self._followers:
            return
        if has_failed and not has_unsaved_steps(self._members):
            self.report_end(has_finished=False)
        elif now >= self._report_due:
            self._report_due = now + _INTERVAL
            self._send_report(self._describe(self._describe_wait(has_failed=has_failed)))

    def report_end(self, *, has_finished: bool) -> None:
        """Send the last report. A job that ``has_finished`` has run its script to the end."""
        self._send_report(self._describe("") | {"has_finished": has_finished})
        self._followers.clear()

    def _send_report(self, report: dict[str, Any]) -> None:
        status = {"job": self._job_name, "state": "stopping", "stop": report}
        for peer, req in self._followers.items():
            self._outbox.peer(peer, StatusReply(req, status))

    def _describe_wait(self, *, has_failed: bool) -> str:
        phases = {_read_status(worker).phase for worker in self._list_workers()}
        if has_failed:
            return "its machines to save on their own"
        if SavePhase.TRAINING in phases:
            return "a step boundary"
        return "its save" if SavePhase.SAVING in phases else "the script to save and end"

    def _describe(self, awaited: str) -> dict[str, Any]:
        workers = [w for rank, w in sorted(self._members.workers.items()) if rank not in self._lost]
        found = [(worker.hello.host, _read_status(worker)) for worker in workers]
        found = [(host, status) for host, status in found if status.phase != SavePhase.NONE]
        step = max((status.step for _, status in found), default=0)
        newest = [(host, status) for host, status in found if status.step == step]
        places = {(host, status.directory): None for host, status in newest if status.is_here}
        errors = (status.error for _, status in found if status.error)
        return {
            "awaited": awaited,
            "has_autosave": bool(found),
            "has_older_loop": self._has_older_loop(),
            "is_saved": any(status.phase == SavePhase.SAVED for _, status in newest),
            "step": step,
            "places": list(places)[:_MAX_PLACES],
            "error": next(errors, ""),
            "obstacle": self.obstacle,
        }
