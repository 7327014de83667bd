"""The points in a worker's loop at which the job's plan may change (E1)."""

from __future__ import annotations

import threading
import time

from gradsum.errors import StallTimeout
from gradsum.worker.session.activity import ActivityMonitor
from gradsum.worker.session.drain import Drain
from gradsum.worker.session.exit_report import exit_report
from gradsum.worker.session.gathers import Gathers
from gradsum.worker.session.lifetime import Lifetime


class FencePoints:
    """Counts a rank's steps, and pauses it at the one that the coordinator has chosen.

    Attributes:
        are_aligned: Whether all ranks are known to count the same fence points.
    """

    def __init__(
        self, lifetime: Lifetime, gathers: Gathers, drain: Drain, activity: ActivityMonitor
    ) -> None:
        self._lifetime = lifetime
        self._job = lifetime.job
        self._io_thread = lifetime.io_thread
        self._protocol = lifetime.protocol
        self._gathers = gathers
        self._drain = drain
        self._activity = activity
        self.are_aligned = True

    def mark_step(self, *, call: bool = False) -> None:
        """Allow a plan change at the end of a step or, with ``call``, at a blocking collective.

        Collectives do not count in elastic jobs. While ranks may differ in their counts, nothing
        does, and plans change at immediate fences (E10).
        """
        is_fence_point = self._job.step_gate.is_fence_point(call) and self.are_aligned
        if is_fence_point and not (call and self._job.least):
            self.pass_fence_point()
        else:
            self._lifetime.check()

    def loop(self) -> None:
        self._lifetime.check()
        self._job.step_gate.loops = True
        self._activity.follow_thread()
        self._drain.watch_signals()

    def enter(self) -> None:
        """Block until this rank is admitted to the running job.

        Raise SystemExit if the job ends first.
        """
        self.loop()
        self._io_thread.post(self._protocol.enter)
        limit = self._lifetime.settings.start_timeout
        if not self._job.entered.wait(limit):
            hint = "gradsum status shows what the others wait for"
            raise StallTimeout(f"the running job did not admit this rank in {limit:g} s", hint=hint)
        self._lifetime.check()

    def pass_fence_point(self) -> None:
        """Mark a point where the plan may change, and block while it does (E1).

        Raises SystemExit if this process was asked to leave. Exiting here is safe, because all its
        sums have arrived (E6).
        """
        self._lifetime.check()
        self._drain.watch_signals()
        step_gate = self._job.step_gate
        now = time.monotonic()
        self._job.called = now
        told = step_gate.told
        before = self._job.roster.fence
        release = step_gate.arrive(now)
        if release is not None:
            self._wait_at_fence(release)
        elif step_gate.is_asked and not told:
            self._io_thread.post(self._protocol.send_heartbeat_soon)
        self._drain.stop_if_due(now, before, told=told, waited=release is not None)
        if self._job.failure is None:
            exit_report.record_step()

    def _wait_at_fence(self, release: threading.Event) -> None:
        """Pause training until the new plan takes effect, or raise StallTimeout."""
        self._lifetime.check()  # an earlier failure set a previous event, not this one
        self._io_thread.reach_fence()
        limit = self._lifetime.settings.stall_timeout
        with self._job.record_wait():
            is_released = release.wait(limit)
        if not is_released:
            raise StallTimeout(
                f"plan change at step {self._job.step_gate.step}: timed out after {limit:g} s",
                hint="all ranks must take the same number of steps; see gradsum status",
            )
        self._io_thread.completions.drain(limit)
        self._lifetime.check()

    def align_steps(self) -> None:
        """Give all ranks the highest count of fence points, and count them again. Collective."""
        gate = self._job.step_gate
        highest = max(self._gathers.gather("steps after an abort", gate.step).values())
        gate.raise_counters(gate.counters() | {"step": highest})
        self.are_aligned = True

    def leave_soon(self) -> None:
        """Request to leave the job gracefully, at a step that the coordinator chooses."""
        self._drain.record_signal()
        self._job.step_gate.leave_soon()
