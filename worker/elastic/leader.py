"""Leader: decides which rank of an elastic job saves and logs, without a collective.

- It is the lowest rank of the plan. Within a step, a rank keeps its first answer.
- A plan does not say whether a missing rank was lost or has finished the script. So a leader that
  finishes registers an empty tensor, and stays the leader for ranks that take no further step.
- The leader at the loop's last fence has to save the final model, and all launchers wait for it.
  Another rank takes over if it finds itself leading before it has skipped any work.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import threading
import time
from collections import Counter
from collections.abc import Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, Protocol, cast

from gradsum.errors import Evicted, GradsumError
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.settings.leader_notes import Entry, LeaderNotes, Stage
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.rescue import is_job_lost
from gradsum.worker.features.components import Component
from gradsum.worker.interfaces import Session
from gradsum.worker.polling import poll

if TYPE_CHECKING:
    from gradsum.worker.session.session import Session as NetworkedSession

_LOG = logging.getLogger("gradsum.worker")

_FINISHED: Final = re.compile(r"leader (\d+) finished at step (\d+)")
_PLAN_DELAY: Final = 2.0  # seconds by which a barrier may report a loss before the plan does
_RECORD_TIMEOUT: Final = 2.0
_POLL_INTERVAL: Final = 0.02


class Turn(Enum):
    """How the wait for a call of the leader has ended."""

    DONE = auto()
    LEADS = auto()  # a rank of this node leads
    LOST = auto()  # the job has failed, so it is unknown whether the leader still runs
    LATE = auto()  # the leader may hang


class Loop(Protocol):
    """Whether a State's loop has ever begun an iteration, is inside one, and was left in it."""

    has_begun: bool
    running: bool
    is_left: bool


class Leader(Component):
    """One rank's view of who leads an elastic job."""

    def __init__(self, client: Client) -> None:
        self.is_followed = False  # by the Trainer, which saves and logs on the leader by itself
        self._client = client
        self._session = cast("NetworkedSession", client.session)  # an elastic one is networked
        self._loop: Loop | None = None
        self._answer = (-1, False)  # with its step
        self._ranks: tuple[int, ...] = ()  # at the loop's last fence
        self._scanned = 0
        self._calls: Counter[str] = Counter()
        self._records: set[str] = set()
        self._finished: dict[int, int] = {}  # the last step by rank
        self._notes = LeaderNotes(os.environ)
        self._skipped_at = -1  # the last step at which this rank was told that it does not lead
        self._has_skipped_last_step = False

    def follow_loop(self, loop: Loop, ranks: tuple[int, ...]) -> None:
        """Note the loop that has just passed a fence, and log which ranks have."""
        self._loop, self._answer = loop, (-1, False)
        self._has_skipped_last_step = False
        before, self._ranks = self._ranks, ranks
        self._note_leader(min(ranks))
        if self._notes.is_awaited:
            self._notes.write_entry(_describe_job(self._session))
        if before != ranks and self._session.rank == min({*before} & {*ranks}, default=None):
            _LOG.info(
                "training continues on rank %s (was %s)", *map(format_ranges, (ranks, before))
            )
        if self._session.rank == min(ranks):
            self._warn_unless_first()

    def _note_leader(self, rank: int) -> None:
        self._session.protocol.leads = is_own = rank == self._session.rank
        self._notes.write_leader(rank, is_own=is_own)

    def end_last_step(self) -> None:
        """Take over from a leader that was lost in the last step, which no fence follows."""
        last_step = max(self._session.job.step_gate.step - 1, 0)
        self._has_skipped_last_step = self._skipped_at >= last_step
        self._follow_plan(min(self._session.job.gathered, default=0))
        if self._session.protocol.leads:
            self._warn_of_skipped_save()

    def _warn_of_skipped_save(self) -> None:
        if self._has_skipped_last_step:
            self._client.warn_once(
                "rank %d leads now, but gradsum.is_leader() was false on it in the loop's last "
                "iteration. If the script saves the final model there, it may be missing: save it "
                "after the loop",
                self._session.rank,
            )

    def _follow_plan(self, lowest: int) -> None:
        """Wait for the plan without ranks below ``lowest``, and take over if this one leads."""
        session = self._session
        for _ in poll(_PLAN_DELAY, longest_pause=0.01):
            if min(session.ranks, default=lowest) >= lowest:
                break
        if self.find_rank() == session.rank:
            self.note_answer(True)

    def leave_loop(self) -> None:
        """Take over after a ``break``, if the leader was lost before this rank's last collective.

        A leader that was lost later may have left the loop first, and failed in its save.
        """
        if self._notes.stage == Stage.INSIDE:
            self._notes.write_stage(Stage.LEFT_LOOP)
        job = self._session.job
        if self._session.rank in (min(job.summed, default=None), min(job.gathered, default=None)):
            self._follow_plan(self._session.rank)

    def end_training(self, checkpoint: str) -> None:
        """Note that the last step is over, and where its checkpoint is, if there is one."""
        self._skipped_at = -1
        self._notes.write_checkpoint(checkpoint)

    def note_answer(self, leads: bool) -> None:
        """Note whether the script is about to do some of the leader's work, or to skip it."""
        step = self._session.job.step_gate.step
        if not leads:
            self._skipped_at = step
        elif self._skipped_at != step:
            self._take_over()

    def _take_over(self) -> None:
        """Make this rank the one that has to save the final model of a loop."""
        has_duty = self._loop is not None or self._notes.is_awaited
        if has_duty and not self._session.protocol.leads:
            self._note_leader(self._session.rank)
            self._warn_of_skipped_save()

    def is_own(self) -> bool:
        """Return whether this rank leads."""
        session, loop = self._session, self._loop
        if session.protocol.gone or self._is_absent():
            return False
        step = session.job.step_gate.step
        is_outside_step = loop is not None and loop.has_begun and (loop.is_left or not loop.running)
        if step != self._answer[0] or is_outside_step:
            self._answer = step, self.find_rank() == session.rank
        return self._answer[1]

    def _is_absent(self) -> bool:
        session = self._session
        is_evicted = isinstance(session.failure, Evicted)
        return bool(session.outside or session.drain.has_left_others or is_evicted)

    def find_rank(self) -> int | None:
        """Return the rank that leads at this moment, or None if this one is not in the job."""
        if self._is_absent():
            return None
        ranks, step = self._session.ranks, self._session.job.step_gate.step
        finished = [rank for rank, last in self._read_finished().items() if last >= step]
        return int(min((*ranks, *finished)))

    def name_call(self, kind: str) -> str:
        """Return the name of the next call of a kind that the leader makes for all ranks."""
        self._calls[kind] += 1
        step = self._session.job.step_gate.step
        return f"leader completed {kind} {self._calls[kind]} at step {step}"

    def stand_by(self, name: str, node: Sequence[int]) -> Turn:
        """Wait until the leader has completed a call, or this node has to make it.

        The leader waits for nobody, so a script may also make the call on the leader alone.
        """
        turn = self._await_turn(name, node)
        if turn is not Turn.DONE and self._session.rank == node[0]:
            self._take_over()
        return turn

    def _await_turn(self, name: str, node: Sequence[int]) -> Turn:
        session = self._session
        deadline = time.monotonic() + session.settings.stall_timeout
        while (leader := self.find_rank()) not in node:
            with session.job.record_wait(leader):  # so that a leader that hangs is evicted
                for _ in poll(deadline - time.monotonic(), _POLL_INTERVAL):
                    if self.find_rank() != leader:
                        break
                    if name in self._records or leader in (None, *self._finished) or session.closed:
                        return Turn.DONE
                    if is_job_lost(self._client):
                        return Turn.LOST
                    session.check()
                else:
                    return Turn.LATE
        return Turn.LEADS

    def complete_call(self, name: str) -> None:
        """Release the ranks that stand by for a call, if this one leads."""
        if self.find_rank() == self._session.rank:
            self._record(name, _RECORD_TIMEOUT)

    def _read_finished(self) -> dict[int, int]:
        core = self._session.io_thread.core
        if core is None:
            return self._finished
        table = core.table  # a rank that was never admitted has one too, but no plan
        for key in range(self._scanned, count := len(table)):
            if match := _FINISHED.fullmatch(table[key].name):
                self._finished[int(match[1])] = int(match[2])
            elif table[key].name.startswith("leader "):
                self._records.add(table[key].name)
        self._scanned = count
        return self._finished

    def prepare_to_leave(self, timeout: float) -> None:
        self._answer = (-1, False)
        if self._loop is None and self._notes.is_awaited:
            self.leave_loop()  # that of the script, which no State has followed
        if not self.is_own():
            return
        if 0 not in self._finished:
            self._warn_unless_first()
        self._record(f"leader {self._session.rank} finished at step {self._answer[0]}", timeout)

    def _record(self, name: str, timeout: float) -> None:
        def register() -> None:
            with contextlib.suppress(GradsumError):
                self._session.register([TensorSpec(name, "uint8", "uint8", (0,), Policy())])

        if self._session.size > 1:  # in a thread, since the coordinator may be down
            thread = threading.Thread(target=register, name="gradsum-leader", daemon=True)
            thread.start()
            thread.join(min(timeout, _RECORD_TIMEOUT))

    def _warn_unless_first(self) -> None:
        if self.is_followed and FAILOVER_VARIABLE in os.environ:
            return
        if self._session.rank and not self._session.job.is_closing:
            self._client.warn_once(
                "the job has no rank 0 now, so code under 'if gradsum.rank() == 0' runs nowhere. "
                "Save and log under 'if gradsum.is_leader()', which is true on rank %d; only "
                "gradsum.save_checkpoint needs all ranks",
                self._session.rank,
            )


def follow_leader(client: Client) -> Leader | None:
    """Return the Leader of an elastic job, which the first call creates, or None for other jobs."""
    session, leader = client.session, client.features.find(Leader)
    if leader is None and session.elastic and session.has_coordinator:
        leader = client.features.keep(Leader(client))
    return leader


def note_first_leader(client: Client) -> None:
    """Tell a launcher that waits for the leader who that is, since the script may have no State."""
    session = client.session
    notes = LeaderNotes(os.environ)
    if session.elastic and session.has_coordinator:
        notes.write_elastic()
    if not notes.is_awaited or session.alone or notes.stage != Stage.OUTSIDE:
        return
    if session.outside or not session.roster.ranks:  # it joins later, or has come too late
        return
    first = min(session.ranks)
    notes.write_leader(first, is_own=first == session.rank)
    notes.write_entry(_describe_job(session))


def _describe_job(session: Session) -> Entry:
    plan, _ = session.read_plan()
    incarnations = [incarnation for _, incarnation in plan.members]
    return Entry(plan.job, plan.coordinator, min(incarnations), max(incarnations))


def find_leader(client: Client) -> int | None:
    """Return the rank that leads at this moment, or None if this one is not in the job."""
    leader = follow_leader(client)
    if leader is None:
        return 0
    leader.is_followed = True
    return leader.find_rank()


def is_leading(client: Client) -> bool:
    """Return whether this rank is the lowest live one."""
    leader = follow_leader(client)
    if leader is None:
        return client.session.rank == 0
    leads = leader.is_own()
    leader.note_answer(leads)
    return leads
