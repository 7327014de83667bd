"""Keeps the coordinator informed of what ``autosave`` has saved, for ``gradsum stop`` (E20)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from gradsum.errors import GradsumError
from gradsum.proto.codec import pack
from gradsum.proto.control import Gather
from gradsum.scheduler.coordinator.members.stop_notes import (
    SAVE_STATUS,
    STOP_ORDER,
    STOPPED,
    SavePhase,
    SaveStatus,
    decode_order,
)
from gradsum.scheduler.plan.running_values import NOTICE
from gradsum.worker.calls.client import Client

if TYPE_CHECKING:
    from gradsum.worker.session.session import Session


class SaveReporter:
    """The SaveStatus of one State, and this rank's part in an orderly stop."""

    def __init__(self, client: Client) -> None:
        self.status = SaveStatus()
        self._session: Session | None = None
        if client.session.drain is not None:  # else there is no coordinator
            self._session = cast("Session", client.session)
            self._session.notes.setdefault(SAVE_STATUS, tuple(self.status))

    def update(self, phase: SavePhase | None = None, **changes: Any) -> None:
        """Change the status, and tell the coordinator if that is news."""
        if phase is not None:
            changes["phase"] = phase.value
        self.status = self.status._replace(**changes)
        session = self._session
        fields = tuple(self.status)
        if session is None or session.closed or session.notes.get(SAVE_STATUS) == fields:
            return
        session.notes[SAVE_STATUS] = fields
        # Heartbeats repeat it, but a worker sends none once its job has failed.
        notice = Gather(0, SAVE_STATUS, NOTICE, pack(fields))
        session.io_thread.post(lambda now: session.protocol.outbox.append(notice))

    @property
    def is_stop_due(self) -> bool:
        """Whether the job has passed the fence of a stop. All ranks get the same answer."""
        session = self._session
        if session is None or session.solo is not None:
            return False
        order = decode_order(session.notes.get(STOP_ORDER))
        return order is not None and session.roster.fence > order.fence

    def wait_for_end(self) -> GradsumError:
        """Return the error of the stop, which the coordinator sends when all ranks have saved."""
        session = self._session
        if session is not None:
            session.job.ended.wait(session.settings.request_timeout)
            if session.failure is not None:
                return session.failure.renew()
        hint = "its coordinator has not confirmed that; see whether it still runs"
        return GradsumError(f"job of this worker {STOPPED}", peer="coordinator", hint=hint)


def describe_save_error(error: BaseException) -> str:
    """Return an error in one short line that any message can carry."""
    line = f"{type(error).__name__}: {error}".splitlines()[0]
    return make_sendable(line[:300])


def make_sendable(text: str) -> str:
    """Return a text without the surrogates that a path may have."""
    return text.encode(errors="backslashreplace").decode()
