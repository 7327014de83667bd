"""Leader: decides which rank of an elastic job saves and logs, without a collective.

- It is the lowest rank of the plan. Within a step, a rank keeps its first answer.
- A plan does not say whether a missing rank was lost or has finished the script. So a leader that
  finishes registers an empty tensor, and stays the leader for ranks that take no further step.
"""

from __future__ import annotations

import contextlib
import re
import threading
from typing import Any, Final, Protocol

from gradsum.errors import Evicted, GradsumError
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.features.components import Component

_FINISHED: Final = re.compile(r"leader (\d+) finished at step (\d+)")
_RECORD_TIMEOUT: Final = 2.0


class Loop(Protocol):
    """Whether a State's loop has ever begun an iteration, and whether it is inside one."""

    has_begun: bool
    running: bool


class Leader(Component):
    """One rank's view of who leads an elastic job."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._session: Any = client.session  # an elastic one is networked
        self._loop: Loop | None = None
        self._answer = (-1, False)  # with its step
        self._scanned = 0
        self._finished: dict[int, int] = {}  # the last step by rank

    def follow_loop(self, loop: Loop, ranks: tuple[int, ...]) -> None:
        """Note the loop that has just passed a fence, and warn if rank 0 has not."""
        self._loop, self._answer = loop, (-1, False)
        if self._session.rank == min(ranks):
            self._warn_unless_first()

    def is_own(self) -> bool:
        """Return whether this rank leads."""
        session, loop = self._session, self._loop
        has_left = session.protocol.gone or session.drain.has_left_others
        if session.outside or has_left or isinstance(session.job.failure, Evicted):
            return False
        step = session.job.step_gate.step
        if step != self._answer[0] or (loop is not None and loop.has_begun and not loop.running):
            self._answer = step, self._is_lowest(step)
        return self._answer[1]

    def _is_lowest(self, step: int) -> bool:
        own = self._session.rank
        return own == min(self._session.ranks) and not any(
            rank < own and last >= step for rank, last in self._read_finished().items()
        )

    def _read_finished(self) -> dict[int, int]:
        table = self._session.io_thread.core.table
        for key in range(self._scanned, count := len(table)):
            if match := _FINISHED.fullmatch(table[key].name):
                self._finished[int(match[1])] = int(match[2])
        self._scanned = count
        return self._finished

    def prepare_to_leave(self, timeout: float) -> None:
        self._answer = (-1, False)
        if not self.is_own():
            return
        if 0 not in self._finished:
            self._warn_unless_first()
        if self._session.size > 1:  # in a thread, since the coordinator may be down
            thread = threading.Thread(target=self._record_end, name="gradsum-leader", daemon=True)
            thread.start()
            thread.join(min(timeout, _RECORD_TIMEOUT))

    def _record_end(self) -> None:
        name = f"leader {self._session.rank} finished at step {self._answer[0]}"
        with contextlib.suppress(GradsumError):
            self._session.register([TensorSpec(name, "uint8", "uint8", (0,), Policy())])

    def _warn_unless_first(self) -> None:
        if self._session.rank:
            self._client.warn_once(
                "the job has no rank 0 now, so code under 'if gradsum.rank() == 0' runs nowhere. "
                "Save and log under 'if gradsum.is_leader()', which is true on rank %d",
                self._session.rank,
            )


def follow_leader(client: Client) -> Leader | None:
    """Return the Leader of an elastic job, which the first call creates, or None for other jobs."""
    session, leader = client.session, client.features.find(Leader)
    if leader is None and session.elastic and hasattr(session, "io_thread"):
        leader = client.features.keep(Leader(client))
    return leader


def is_leading(client: Client) -> bool:
    """Return whether this rank is the lowest live one."""
    leader = follow_leader(client)
    return client.session.rank == 0 if leader is None else leader.is_own()
