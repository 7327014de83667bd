"""StepGate: stops the training thread at a fence, while the job changes to a new plan.

Training threads pass the gate at every fence point. Gate counts these and decides whether to stop
(E1). This class adds the lock for both threads, and the event on which the training thread waits.

A process that was asked to leave does so at a fence point, after all of its sums have arrived (E6).
It waits up to LEAVE_TIMEOUT seconds for the coordinator to open a fence for it.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from gradsum.proto.control import MemberReport
from gradsum.proto.plans import Fence
from gradsum.worker.protocol.fence import Gate

LEAVE_TIMEOUT: Final = 5.0
"""Seconds that a process which was asked to leave waits for a fence, where it can leave without
disturbing the other workers."""


class StepGate:
    """Blocks training threads at the step where the job switches to a new plan.

    ``loops`` is set if the training loop marks its own fence points. ``told`` is set once the
    coordinator has been notified that this process wants to leave.
    """

    def __init__(self) -> None:
        self.loops = False
        self.told = False
        self.on_call: Callable[[], None] | None = None  # before each possible fence point
        self._marked = False  # the program marks its steps
        self._gate = Gate()
        self._opened = 0  # the last fence that has ended
        self._opened_at = -math.inf
        self._lock = threading.Lock()
        self._release = threading.Event()
        self._passed = (0, time.monotonic())  # the last fence point: its number, and the time
        self._leaving = math.inf  # when this process leaves even without a fence

    # -- for training threads -----------------------------------------------------------------

    def is_fence_point(self, call: bool) -> bool:
        """Return whether the job may switch plans at this step end or blocking collective.

        ``call`` is True for a collective. Ranks agree on where to pause by counting these points.
        Collectives therefore count only before the first step, and only on the main thread, where
        all ranks call them in the same order.
        """
        if self.on_call is not None:
            self.on_call()
        if call:
            if self._marked or self.loops:
                return False
            return threading.get_ident() == threading.main_thread().ident
        self._marked = True
        return not self.loops

    def arrive(self, now: float) -> threading.Event | None:
        """Count a point in the training loop at which the job may switch plans.

        Return an event to wait on if it switches here, otherwise None.
        """
        with self._lock:
            waiting = self._gate.waiting
            held = self._gate.arrive()
            if held and not waiting:
                self._release = threading.Event()  # a new one: threads may still hold the last one
            self._passed = (self._gate.step, now)
            return self._release if held else None

    def counters(self) -> dict[str, int]:
        """Return the step, and whether the program marks its steps."""
        return {"step": self._gate.step, "marked": int(self._marked)}

    def raise_counters(self, theirs: dict[str, int]) -> None:
        """Catch up with the ``counters`` of a rank that took more steps before ``join()``."""
        with self._lock:
            self._gate.step = max(self._gate.step, theirs["step"])
            self._marked |= bool(theirs["marked"])

    def leave_soon(self) -> None:
        """Request to leave the job when workers next pause for a plan change.

        This takes no lock, so signal handlers can call it.
        """
        self._leaving = min(self._leaving, time.monotonic() + LEAVE_TIMEOUT)

    @property
    def is_asked(self) -> bool:
        """Whether this process was asked to leave."""
        return self._leaving < math.inf

    def expects_fence(self, now: float) -> bool:
        """Return whether a fence lies ahead, or may follow one that was refused or just ended."""
        return self._gate.number > self._opened or now < self._opened_at + LEAVE_TIMEOUT

    def must_leave(self, now: float) -> bool:
        """Return whether a request to leave the job has timed out waiting for a plan change."""
        return now > self._leaving

    # -- for the I/O thread -------------------------------------------------------------------

    @property
    def step(self) -> int:
        """The number of points passed at which the plan may change, usually one per step."""
        return self._gate.step

    @property
    def fence(self) -> int:
        """The sequence number of the latest announced fence (a pause for a plan change)."""
        return self._gate.number

    def begin(self, step: int) -> None:
        """Set the step counter to that of the running job which this rank is joining."""
        self._gate.step = step

    @property
    def immediate_fence(self) -> int:
        """The sequence number of the immediate fence for which transfers are paused, or 0."""
        return self._gate.immediate_fence

    def announce(self, fence: Fence, *, ready: bool = False) -> bool:
        """Schedule a pause for a plan change.

        Return False if this rank is past its step, or is not ``ready`` for an immediate fence.
        """
        with self._lock:
            ok, release = self._gate.announce(fence, ready=ready)
            if release:
                self._release.set()
        return ok

    @property
    def halted(self) -> bool:
        """Whether the training thread is paused for a plan change.

        This takes no lock, because it is read for every message.
        """
        return self._gate.waiting

    def blocking_fence(self) -> int:
        """Return the sequence number of the plan change that training is paused for, or 0."""
        with self._lock:
            fence = self._gate.fence
            return fence.number if self._gate.waiting and fence is not None else 0

    def open(self, number: int) -> None:
        """Resume the training threads that are paused for plan change ``number``.

        Call it when the change has completed or was aborted.
        """
        with self._lock:
            if number > self._opened:
                self._opened, self._opened_at = number, time.monotonic()
            if self._gate.open(number):
                self._release.set()

    def release(self) -> None:
        """Wake this process's threads that are paused for a plan change, as the job has ended."""
        self._release.set()

    def describe(self) -> dict[str, Any]:
        """Return this rank's step progress, for the next heartbeat."""
        return {"passed": self._passed}

    def report(self) -> MemberReport:
        """Return this gate's fields of the next heartbeat, including any request to leave."""
        self.told = self.is_asked
        return MemberReport(loops=self.loops, leaves=self.told, paused=self.immediate_fence)
