"""A fence as one worker comes to it, where a planned epoch begins (E1). No I/O.

Gate: where the training thread stops. That counts fence points; the I/O thread hears of fences.
Both hold the same lock around these calls, so a fence is accepted only while its step lies ahead.
Several threads may take steps: while one stands at the fence the others stop there too, and their
steps count after it.

FenceProgress: what the worker says. First what it has submitted, once no broadcast of its own
is still owed to a reader; then, when the coordinator has said what can complete, that these sums
are in. Each is said again until GO comes.
"""

from __future__ import annotations

from typing import Final

from gradsum.proto.plans import AtFence, Consume, Consumed, Fence
from gradsum.worker.protocol.core import Core

RETRY_INTERVAL: Final = 1.0
NEVER: Final = float("inf")


class Gate:
    """This worker's step and the fence that lies ahead, if any."""

    def __init__(self) -> None:
        self.step = 0
        self.number = 0
        self.fence: Fence | None = None
        self.waiting = False
        self._later = 0

    def arrive(self) -> bool:
        """The training thread passed a fence point; True: it must wait for the release."""
        if self.waiting:
            self._later += 1
            return True
        self.step += 1
        self.waiting = self.fence is not None and self.step == self.fence.step
        return self.waiting

    def announce(self, fence: Fence) -> tuple[bool, bool]:
        """A fence is announced: (acceptable, release the training thread).

        A later number replaces an earlier one, so a thread that waits at the old step goes on.
        """
        if fence.number < self.number or (fence.number == self.number and self.fence is None):
            return False, False
        if fence.number == self.number:
            return True, False
        self.number = fence.number
        release = self._leave()
        ahead = self.step < fence.step
        self.fence = fence if ahead else None
        return ahead, release

    def open(self, number: int) -> bool:
        """GO or its abort for this fence or a later one; True: release the training thread."""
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
    """``due``: when the next repetition is; news of sums come by themselves."""

    def __init__(self) -> None:
        self._phase = ""
        self.due = NEVER
        self.target: Consume | None = None

    @property
    def begun(self) -> bool:
        """Whether the core has been paused for the fence."""
        return self._phase != ""

    def reset(self) -> None:
        """The fence is over, or another has taken its place."""
        self._phase, self.due = "", NEVER

    def next_message(self, number: int, core: Core, now: float) -> AtFence | Consumed | None:
        """The message for this moment at fence ``number``, if any."""
        target = self.target
        aimed = target is not None and target.number == number
        phase = f"consumed {number}" if aimed else f"at {number}"
        if phase == self._phase and now < self.due < NEVER:
            return None
        self._phase, self.due = phase, NEVER
        message: AtFence | Consumed
        if target is not None and aimed:
            if not core.operations.consumed(target.versions):
                return None  # a sum will wake us
            message = Consumed(number)
        elif not core.operations.broadcasts_delivered():
            return None  # an acknowledgement will
        else:
            message = AtFence(number, core.operations.submitted())
        self.due = now + RETRY_INTERVAL
        return message
