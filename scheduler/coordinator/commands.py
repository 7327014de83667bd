"""Answers to commands, which are no members: another plan, and the end of the job."""

from __future__ import annotations

from gradsum.errors import GradsumError, UsageError
from gradsum.proto.control import StopJob, Stopped
from gradsum.proto.plans import Replan
from gradsum.scheduler.coordinator.job_phases import JobPhases, Phase
from gradsum.scheduler.coordinator.jobs.service_limits import unknown
from gradsum.scheduler.members.gather import failed
from gradsum.scheduler.members.membership import Membership
from gradsum.scheduler.members.outbox import Outbox


class Commands:
    """Changes the job whose phases are ``phases`` on request."""

    __slots__ = ("_members", "_outbox", "_phases")

    def __init__(self, members: Membership, outbox: Outbox, phases: JobPhases) -> None:
        self._members = members
        self._outbox = outbox
        self._phases = phases

    def replan(self, asker: bytes, peer: bytes, message: Replan) -> None:
        """Change slicing and packing of the running job."""
        job = self._phases.job
        if job is None or self._phases.phase is not Phase.RUNNING:
            error = UsageError("no job is running", hint="start one, then change its plan")
            self._outbox.peer(peer, failed(message.req, error))
        else:
            self._outbox.peer(peer, job.replan(asker, message))

    def stop(self, peer: bytes, message: StopJob, now: float) -> None:
        """End the job. A repeated request is answered again while its workers exit."""
        phases = self._phases
        if phases.phase is Phase.IDLE or message.job != self._members.job:
            self._outbox.peer(peer, failed(message.req, unknown(message.job)))
            return
        if phases.phase is not Phase.FAILED:
            text = f"job {message.job!r} was stopped by the command gradsum stop"
            hint = "an administrator stopped the job; restart it if that was a mistake"
            phases.fail(failed(0, GradsumError(text, hint=hint)), now)
        self._outbox.peer(peer, Stopped(message.req, message.job))
