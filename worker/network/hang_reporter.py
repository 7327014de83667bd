"""A worker's part in naming the place of a hang; see proto/hang_reports.py.

The training thread's stack is walked only while the coordinator asks for it, that is, while other
ranks stand still for this one. Used only by the I/O thread.
"""

from __future__ import annotations

import logging
import math
import threading
from typing import Any, Final

from gradsum.proto.control import StatusQuery
from gradsum.proto.hang_reports import (
    ASK_PLACE,
    CALL_WAIT,
    PLACE,
    SHORT_WAIT,
    Notice,
    encode_place,
    read_notice,
)
from gradsum.tracing.places import find_place, list_frames
from gradsum.worker.compat.stack import find_current_frame, find_running_collective
from gradsum.worker.network.job_state import JobState
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol

_LIFETIME: Final = 4  # heartbeats for which a question or a notice of the coordinator holds
_MIN_LIFETIME: Final = 2.0  # seconds
_WARNING_DELAY: Final = 1.0  # seconds in which the waiting call's own warning may come first

log = logging.getLogger("gradsum.worker")


class HangReporter:
    """Adds this rank's wait and place to its heartbeats, and takes the coordinator's notices.

    The thread that creates it is taken for the one that trains.
    """

    def __init__(self, job: JobState, protocol: WorkerProtocol, stall_warning: float) -> None:
        self._job = job
        self._protocol = protocol
        self._stall_warning = stall_warning
        self._thread = threading.current_thread()
        self._collective: tuple[str, float] | None = None  # and the start of the group's last call
        self._collective_since = 0.0

    def receive(self, message: StatusQuery, now: float) -> None:
        """Handle the coordinator's question for the place, or its notice."""
        welcome = self._protocol.welcome
        until = now + max(_MIN_LIFETIME, _LIFETIME * (welcome.heartbeat if welcome else 0.0))
        if message == ASK_PLACE:
            if now >= self._job.hangs.asked_until:
                self._protocol.send_heartbeat_soon(now)
            self._job.hangs.asked_until = until
        elif (notice := read_notice(message)) is not None:
            self._job.hangs.record_notice(notice, until)
            self._name_place_once(notice)

    def _name_place_once(self, notice: Notice) -> None:
        """Name the place if the wait has no warning of its own, or if that came too early."""
        hangs = self._job.hangs
        is_long = notice.seconds >= self._stall_warning + _WARNING_DELAY
        if notice.awaited and is_long and not hangs.has_warned:
            hangs.has_warned = True
            log.warning("the job has waited %d s for %s", notice.seconds, notice.awaited)

    def describe(self, now: float) -> dict[str, Any]:
        """Return the counters that the next heartbeat has because of a hang."""
        info: dict[str, Any] = {}
        self._note_collective(now)
        self._job.hangs.check_watched(now)
        if (wait := self._job.hangs.find_wait(now)) is not None:
            info[CALL_WAIT] = tuple(wait)
        if now < self._job.hangs.asked_until and (frame := find_current_frame(self._find_thread())):
            if (place := find_place(list_frames(frame))) is not None:
                info[PLACE] = encode_place(place)
        return info

    def _find_thread(self) -> int:
        thread = self._thread if self._thread.is_alive() else threading.main_thread()
        return thread.ident or 0

    def _note_collective(self, now: float) -> None:
        """Note a wait in Gloo or NCCL, which only the training thread's innermost frame reveals."""
        began, ranks = self._job.hangs.group_call
        before, self._collective = self._collective, None
        if began == -math.inf or min(now - began, self._job.idle_for(now)) < SHORT_WAIT:
            return
        if not (name := find_running_collective(self._find_thread())):
            return
        self._collective = name, began
        if self._collective != before:
            self._collective_since = now - SHORT_WAIT
        else:
            waited = now - self._collective_since
            self._job.hangs.note_wait(f"torch's {name}", waited, ranks, is_exact=False)
