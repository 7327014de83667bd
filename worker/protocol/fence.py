"""The worker's side of a fence: a step at which all ranks pause to switch plans (E1). No I/O.

Gate decides where training stops. The training thread counts fence points and the I/O thread
announces fences. Both hold the same lock, so a fence is accepted only if its step is still ahead.
While one thread is blocked at the fence, other training threads block too, and their steps are
counted afterward.

FenceProgress produces the reports to the coordinator. AtFence lists the submitted versions, once
this rank's broadcasts are delivered. Consumed follows when the sums that the coordinator selected
have arrived. Each is retried until Go arrives.

An immediate fence stops no training thread (E10). The I/O thread holds back new operations from the
moment it accepts the fence, and makes the same reports.
"""

from __future__ import annotations

from typing import Final

from gradsum.proto.backoff import Backoff
from gradsum.proto.key_lists import scale_retry
from gradsum.proto.plans import IMMEDIATE, AtFence, Consume, Consumed, Fence
from gradsum.scheduler.plan.policy import SUM
from gradsum.worker.protocol.core import Core

RETRY_INTERVAL: Final = 1.0
NEVER: Final = float("inf")


def can_pause(fence: Fence, core: Core) -> bool:
    """Return whether this rank's transfers can pause at once for an immediate fence.

    They cannot while it is the root of a broadcast in progress. Some readers may have the value
    already, so it cannot be sent again, and the others may not ask for it before the fence ends.
    The broadcasts of a lost root may be in that state, too, which does not stop a ``required``
    fence.
    """
    plan = core.plan
    if plan is None or plan.epoch != fence.epoch or core.operations.is_broadcasting():
        return False
    if fence.required:
        return True
    policies = (spec.policy for spec in core.table.since(0))
    return all(policy.kind == SUM or policy.root in plan.members for policy in policies)


class Gate:
    """Counts this worker's steps and decides whether it must pause for a plan change."""

    def __init__(self) -> None:
        self.step = 0
        self.number = 0
        self.fence: Fence | None = None
        self.waiting = False
        self._later = 0

    @property
    def immediate_fence(self) -> int:
        """The number of the immediate fence that this rank has accepted, or 0."""
        return self.number if self.fence is not None and self.fence.step == IMMEDIATE else 0

    def arrive(self) -> bool:
        """Count a step, and return whether training must pause there for a plan change."""
        if self.waiting:
            self._later += 1
            return True
        self.step += 1
        self.waiting = self.fence is not None and self.step == self.fence.step
        return self.waiting

    def announce(self, fence: Fence, *, ready: bool = False) -> tuple[bool, bool]:
        """Schedule a fence, which pauses training at a given step for a plan change.

        Return whether it is accepted, and whether to wake the training thread. An immediate fence
        is accepted only if the rank is ``ready`` for it.

        A newer fence replaces an older one, which releases a thread blocked at the old step.
        """
        if fence.number < self.number or (fence.number == self.number and self.fence is None):
            return False, False
        if fence.number == self.number:
            return True, False
        self.number = fence.number
        release = self._leave()
        ahead = ready if fence.step == IMMEDIATE else self.step < fence.step
        self.fence = fence if ahead else None
        return ahead, release

    def open(self, number: int) -> bool:
        """End the pauses for plan changes up to ``number``; return whether to resume training."""
        if number < self.number:
            return False
        self.number = number
        self.fence = None
        return self._leave()

    def _leave(self) -> bool:
        self.step += self._later
        self._later = 0
        waited, self.waiting = self.waiting, False
        return waited


class FenceProgress:
    """Reports a worker's progress through a plan change to the coordinator.

    ``due`` is the time of the next retry, in monotonic seconds.
    """

    def __init__(self) -> None:
        self._phase = ""
        self._retry = Backoff()
        self.due = NEVER
        self.target: Consume | None = None

    @property
    def begun(self) -> bool:
        """Whether new tensor transfers have been paused for the plan change."""
        return self._phase != ""

    def reset(self) -> None:
        """Clear the recorded progress when a plan change completes or is superseded."""
        self._phase, self.due = "", NEVER

    def reset_backoff(self) -> None:
        """Return to the first retry interval, since the last report may have been lost."""
        self._retry.reset()
        if self.due < NEVER:
            self.due = self._retry.due

    def next_message(self, number: int, core: Core, now: float) -> AtFence | Consumed | None:
        """Return the report to the coordinator on plan change ``number``, if one is due."""
        target = self.target
        aimed = target is not None and target.number == number
        phase = f"consumed {number}" if aimed else f"at {number}"
        if phase == self._phase and now < self.due < NEVER:
            return None
        if phase != self._phase:
            self._retry.reset()
        self._phase, self.due = phase, NEVER
        message: AtFence | Consumed
        if target is not None and aimed:
            if not core.operations.consumed(target.versions):
                return None  # called again when a sum arrives
            message = Consumed(number)
        elif not core.operations.broadcasts_delivered():
            return None  # called again when an acknowledgment arrives
        else:
            message = AtFence(number, core.operations.submitted())
        self._retry.record_attempt(now, RETRY_INTERVAL * scale_retry(len(core.table)))
        self.due = self._retry.due
        return message
