"""``join()``: a rank that has run out of data waits for the others (E7)."""

from __future__ import annotations

from typing import Any

from gradsum.proto import control
from gradsum.proto.codec import pack
from gradsum.proto.limits import MAX_CONTROL, MAX_GATHER
from gradsum.scheduler.coordinator.members import reopening
from gradsum.scheduler.plan.policy import STATE
from gradsum.worker.interfaces import Wait
from gradsum.worker.protocol.events import Join
from gradsum.worker.session.call_rules import CallRules
from gradsum.worker.session.gathers import Gathers
from gradsum.worker.session.lifetime import Lifetime
from gradsum.worker.session.requests import Requests
from gradsum.worker.session.sums import Sums
from gradsum.worker.session.waits import Waits


class UnevenInputs:
    """Takes a rank out of the sums, and lets all ranks sum again afterwards."""

    def __init__(
        self,
        lifetime: Lifetime,
        requests: Requests,
        rules: CallRules,
        gathers: Gathers,
        sums: Sums,
        waits: Waits,
    ) -> None:
        self._lifetime = lifetime
        self._job = lifetime.job
        self._io_thread = lifetime.io_thread
        self._requests = requests
        self._rules = rules
        self._gathers = gathers
        self._sums = sums
        self._waits = waits

    def join(self) -> int:
        """Mark this rank's data as exhausted, wait for all ranks, and return the last one (E7).

        The other ranks continue in the meantime, still dividing by the world size.
        """
        self._lifetime.check()
        limit = self._lifetime.settings.stall_timeout
        # An absent rank lets rounds complete beyond the versions that it reports at a fence (E10).
        self._job.joining = True
        self._lifetime.wait_until(lambda core: core.operations.idle(), limit, "open rounds")
        self._io_thread.completions.drain(limit)
        self._rules.joined = True
        # before any round continues without this rank
        future = self._requests.send(control.Joined(0), "join")
        self._io_thread.post(lambda now: self._io_thread.server_io.feed(Join(), now))
        with self._waits.record(Wait("gradsum.join()", self._job.ranks, ("join",))):
            reply = self._requests.wait_for_reply(future, self._lifetime.settings.stall_timeout)
        return int(next(iter(reply)))

    def refuse_sums(self, obstacle: str) -> None:
        self._rules.obstacle = obstacle

    def reopen(self) -> bool:
        """Ask for a plan in which all ranks contribute again, and wait for it (E7).

        ``begun`` then returns the versions from which the tensors continue.
        """
        limit = self._lifetime.settings.stall_timeout
        versions: dict[int, int] = {}
        before = 0

        def read_versions(core: Any) -> bool:
            nonlocal before
            versions.update(core.operations.submitted())
            before = max(self._job.roster.fence, core.plan.message.fence)
            return True

        self._lifetime.wait_until(read_versions, limit, "the tensors' versions")
        request = reopening.describe(self._job.step_gate.step, versions, before)
        seen = self._gathers.gather(reopening.REOPEN, self._find_obstacle(request) or request)
        self._rules.obstacle = next(
            (answer for answer in seen.values() if isinstance(answer, str)), ""
        )
        if self._rules.obstacle:
            return False

        def has_reopened(core: Any) -> bool:
            plan = core.plan
            if not plan.reopens or plan.message.fence <= before:
                return False
            self._job.clocks = dict(plan.versions)
            return True

        self._lifetime.wait_until(has_reopened, limit, "the plan that follows join()")
        self._rules.joined = False
        self._job.joining = False
        return True

    def _find_obstacle(self, request: object) -> str:
        """Return what keeps this rank from summing again, or an empty string."""
        if any(spec.policy.op == STATE for spec, _ in list(self._sums.specs.values())):
            return "a running value"
        if len(pack(request)) > min(MAX_GATHER, MAX_CONTROL // (2 * self._job.size)):
            return "so many tensor names"
        return ""
