"""Planned epochs: a fence is a step at which all ranks pause while the plan changes (E1).

- One fence is open at a time; other changes queue.
- A fence has a unique number and a step F above every known step. A rank that has reached F already
  refuses, and a new fence with a higher number replaces the old one.
- A rank at F reports the versions that it has submitted, and holds back further pushes.
- When all ranks are at F, the lowest version that all have submitted is the last that can complete.
  Ranks consume the sums up to it, and the new plan's version counters start there (V3). Rounds that
  only some ranks have begun (in another optimizer or thread) are pushed again under the new plan.
- The plan is committed once it is sent to the servers, even if a rank leaves afterwards.
- Until then a fence is abandoned if ranks wait at it for too long: the others may be waiting, in
  another thread, for what these ranks would push.
- An immediate fence has no step: ranks report their versions as soon as they hear of it (E10). It
  serves jobs whose steps stand still, and overtakes the changes that need a step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Set
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from gradsum.proto.limits import MAX_INT
from gradsum.proto.plans import IMMEDIATE, AtFence, Consume, Consumed, Fence, FenceAck
from gradsum.scheduler.plan.table import Table

AHEAD: Final = 1
"""Steps between the highest known step and F: the fence must be announced before ranks pass F. It
doubles with each refusal, since steps may be faster than messages."""


class Change(NamedTuple):
    """A requested change to a job's plan. None keeps a setting; tensors are always repacked."""

    slice_bytes: int | None = None
    pack_bytes: int | None = None
    window: int | None = None
    shares: bool = False  # links are to be measured, or the servers' shares to follow them
    route: bool = False  # relays are to stand by or return (L6)

    @property
    def needs_step(self) -> bool:
        """Whether it changes more than slice size, shares or route, and so needs a fence point."""
        return self == Change() or self.pack_bytes is not None or self.window is not None


@dataclass(slots=True)
class _OpenFence:
    fence: Fence
    change: Change
    ahead: int = AHEAD
    since: float | None = None  # when the first rank was seen at it
    committed: bool = False  # the servers have the new plan
    refused: bool = False  # a rank cannot take part in this immediate fence
    acked: set[int] = field(default_factory=set)
    versions: dict[int, dict[int, int]] = field(default_factory=dict)
    target: dict[int, int] | None = None  # the new plan's starting versions, once all are at F
    consumed: set[int] = field(default_factory=set)


class Fences:
    """Queues a job's plan changes and tracks the fence in progress.

    A fence is a barrier at an agreed training step, at which all ranks switch to a new plan.
    """

    def __init__(self, last: int = 0) -> None:
        self._queue: deque[Change] = deque()
        self._deferred: list[Change] = []  # of immediate fences that did not complete
        self._open: _OpenFence | None = None
        self.stepless = False  # steps stand still, and an immediate fence can open now
        self.abandoned: Fence | None = None  # the latest fence, if it was abandoned
        self.last = last  # highest number used
        self.top = 0  # highest step known

    @property
    def current(self) -> Fence | None:
        """The fence currently in progress, or None."""
        return self._open.fence if self._open else None

    @property
    def number(self) -> int:
        """The sequence number of the fence in progress, or 0 if there is none."""
        return self._open.fence.number if self._open else 0

    @property
    def change(self) -> Change:
        """The plan change in progress, or an empty ``Change`` if there is none."""
        return self._open.change if self._open else Change()

    @property
    def immediate(self) -> bool:
        """Whether the fence in progress is an immediate one."""
        return self._open is not None and self._open.fence.step == IMMEDIATE

    @property
    def refused(self) -> bool:
        """Whether a rank has refused the immediate fence in progress."""
        return self._open is not None and self._open.refused

    @property
    def reached(self) -> bool:
        """Whether all ranks have reached the fence in progress."""
        return self._open is not None and self._open.target is not None

    @property
    def pending(self) -> bool:
        """Whether a fence is open or requested."""
        return self._open is not None or bool(self._queue)

    @property
    def busy(self) -> bool:
        """Whether a new slice size or new shares would have to wait for another change.

        While steps stand still, they do not wait for changes that need a step.
        """
        if self.stepless and not self.reached:
            return any(not change.needs_step for change in self._list_changes())
        return self.pending or bool(self._deferred)

    def _list_changes(self) -> list[Change]:
        """Return all changes that have not taken effect, oldest first."""
        return [*self._deferred, *([self._open.change] if self._open else []), *self._queue]

    @property
    def waiting(self) -> int:
        """The number of plan changes that are queued and have not started."""
        return len(self._queue) + len(self._deferred)

    def record_step(self, step: int) -> None:
        """Update the highest step that any rank has reported, ignoring invalid values."""
        if 0 <= step < MAX_INT // 2:
            self.top = max(self.top, step)

    def request(self, change: Change) -> None:
        """Queue a plan change, unless an identical one is already queued."""
        if change not in self._queue:
            self._queue.append(change)

    def keep_requested(self, change: Change, is_wanted: bool) -> None:
        """Queue a change unless it is under way or, if it is not wanted, stop it from starting."""
        if is_wanted and change not in self._list_changes():
            self._queue.append(change)
        for waiting in () if is_wanted else (self._queue, self._deferred):
            if change in waiting:
                waiting.remove(change)

    def open(self, epoch: int) -> Fence | None:
        """Open and return a fence for the next queued change, if one can be opened."""
        if self._open or not self._queue:
            return None
        self.abandoned = None
        self._open = _OpenFence(self._next(epoch, AHEAD), self._queue.popleft())
        return self._open.fence

    def open_immediate(self, epoch: int, required: bool = False) -> Fence | None:
        """Open and return an immediate fence for the oldest change that needs no step, if any.

        It replaces an open fence that not all ranks have reached, whose change is queued again.
        """
        if not self.stepless or self.immediate or self.reached:
            return None
        changes = self._list_changes()
        index = next((i for i, each in enumerate(changes) if not each.needs_step), None)
        if index is None:
            return None
        change, overtaken = changes[index], changes[:index]
        if change.slice_bytes is not None:  # an older request must not undo this one
            overtaken = [each._replace(slice_bytes=None) for each in overtaken]
        self._queue, self._deferred = deque([*overtaken, *changes[index + 1 :]]), []
        self.last += 1
        self.abandoned = None
        self._open = _OpenFence(Fence(self.last, epoch, IMMEDIATE, required), change)
        return self._open.fence

    def defer(self) -> int:
        """Abandon the immediate fence in progress, but keep its change. Return its number, or 0.

        The change waits for another immediate fence, or for ``queue_deferred``.
        """
        if self._open is None or self._open.committed:
            return 0
        self._deferred.append(self._open.change)
        self.abandoned, self._open = self._open.fence, None
        return self.abandoned.number

    def queue_deferred(self) -> None:
        """Let the changes of abandoned immediate fences take place at a step."""
        self._queue.extendleft(reversed(self._deferred))
        self._deferred.clear()

    def open_reached(self, epoch: int, step: int, target: dict[int, int]) -> None:
        """Open a fence that all ranks have reached already, with these tensor versions."""
        self.record_step(step)
        self.last += 1
        self.abandoned = None
        self._open = _OpenFence(Fence(self.last, epoch, step), Change(), target=target)

    def _next(self, epoch: int, ahead: int) -> Fence:
        self.last += 1
        return Fence(self.last, epoch, self.top + ahead)

    def ack(self, rank: int, message: FenceAck) -> Fence | None:
        """Record whether a rank agrees to pause for a plan change at the proposed step.

        If it refuses, return a new proposal (a fence) for a later step. An immediate fence is
        marked as ``refused`` instead.
        """
        self.record_step(message.step)
        state = self._open
        if state is None or state.committed or message.number != state.fence.number:
            return None
        if message.ok:
            state.acked.add(rank)
            return None
        if self.immediate:
            state.refused = True
            return None
        state.ahead *= 2
        state.fence = self._next(state.fence.epoch, state.ahead)
        state.acked.clear()
        state.versions.clear()
        state.target = None
        state.consumed.clear()
        state.since = None
        return state.fence

    def arrive(self, rank: int, message: AtFence) -> Consume | None:
        """Record that a rank has reached the fence.

        If the target versions are already known, return the Consume message to resend.
        """
        state = self._open
        if state is None or state.committed or message.number != state.fence.number:
            return None
        if state.target is not None:
            return Consume(state.fence.number, state.target)
        state.acked.add(rank)
        state.versions[rank] = message.versions
        return None

    def compute_target(
        self, active: Set[int], table: Table, before: tuple[tuple[int, int], ...]
    ) -> Consume | None:
        """Compute the tensor versions that all ranks must consume before the plan changes.

        Returns None until all ranks are at the fence, and after the first result. ``before`` holds
        each key's version at the start of the current plan. A tensor that a rank has not used is
        still at that version, or at its first version minus 1.
        """
        state = self._open
        if state is None or state.target is not None or not active:
            return None
        if not active <= state.versions.keys() & state.acked:
            return None
        clocks, target = dict(before), {}
        for key, spec in enumerate(table.since(0)):
            start = clocks.get(key, spec.first - 1)
            ranks = active & set(spec.policy.ranks) if spec.policy.ranks else active
            reached = (state.versions[rank].get(key, start) for rank in ranks)
            target[key] = max(start, min(reached, default=start))
        state.target = target
        return Consume(state.fence.number, target)

    def consumed(self, rank: int, message: Consumed) -> None:
        """Record that a rank has received all sums up to the fence's target versions."""
        state = self._open
        if state is not None and message.number == state.fence.number and state.target is not None:
            state.consumed.add(rank)

    def complete(self, active: Set[int]) -> bool:
        """Return whether all active ranks have received every sum that precedes the plan change."""
        state = self._open
        if state is None or state.committed or state.target is None or not active:
            return False
        return active <= state.consumed

    @property
    def target(self) -> dict[int, int]:
        """The version of each tensor, by key, at which the new plan starts (V3)."""
        return (self._open.target if self._open else None) or {}

    def commit(self) -> None:
        """Make the plan change in progress irrevocable, since it is being sent to the servers."""
        if self._open:
            self._open.committed = True

    def close(self) -> None:
        """Discard the completed fence so that the next one can open."""
        self._open = None

    def abort(self) -> int:
        """Drop queued changes and abandon an uncommitted fence.

        Return its number, or 0.
        """
        self._queue.clear()
        self._deferred.clear()
        if self._open is None or self._open.committed:
            return 0
        self.abandoned = self._open.fence
        self._open = None
        return self.abandoned.number

    def fence_to_resend(self, rank: int, step: int) -> Fence | None:
        """Return the open fence if it must be resent to ``rank``, which is at ``step``."""
        state = self._open
        if state is None or state.committed or rank in state.versions:
            return None
        return state.fence if rank not in state.acked or step >= state.fence.step else None

    def overdue(self, now: float, limit: float) -> bool:
        """Return whether a rank has waited at the fence for ``limit`` seconds.

        Call this on every event: it also starts the timer.
        """
        state = self._open
        if state is None or state.committed or not state.versions:
            return False
        if state.since is None:
            state.since = now
        return now - state.since >= limit

    def awaited(self, active: Set[int]) -> list[int]:
        """Return the ranks that block a plan change: they have not paused yet, or still await
        sums.
        """
        state = self._open
        if state is None:
            return []
        there = state.versions.keys() if state.target is None else state.consumed
        return sorted(active - there)
