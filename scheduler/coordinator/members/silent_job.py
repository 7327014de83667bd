"""Decides whether a job is silent, and when it makes way for another (E18).

- A job is heard through its workers, their answers to Pulse, and the reports of the relays and
  servers that hear them. A relay of 0.9.0 makes no report, and counts as a worker.
- A server that has fallen silent together with its machine's workers has vanished with them.
- Another silent server may still be summing for the job, beyond a network partition. That doubt
  keeps the job, unless a second server of its plan reports that the workers are gone.
- A resumed job of which no worker is back makes way without ``reclaim_after``, and despite that
  doubt (E18b).
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from gradsum.errors import GradsumError
from gradsum.proto.control import Failed, Refusal
from gradsum.proto.member_protocol import WORKER_SILENCE
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.members.cut_off import CutOffWatch
from gradsum.scheduler.coordinator.members.gather import failed
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.resumed_job import ResumedJob

AWAITS_SILENT_JOB: Final = "; waiting for its place"
"""The end of the message to a worker that waits for a silent job to end."""

RECLAIM_AFTER: Final = 60.0  # the default for a coordinator that outlives its jobs

MAX_REMEMBERED: Final = 16384  # workers of reclaimed jobs that are told the cause if they return

_STOP: Final = "end the silent job with gradsum stop"


class Silence(NamedTuple):
    """What another job is told of a silent one. ``state`` and ``outlook`` name no job."""

    state: str  # completes "the job ..."
    outlook: str
    hint: str
    ends_soon: bool  # so the other job waits for that

    def describe(self, subject: str) -> str:
        """Return the message for a worker of the other job, given how to call the silent one."""
        text = f"{subject} {self.state}, and {self.outlook}"
        return text + AWAITS_SILENT_JOB if self.ends_soon else text

    def extend(self, refusal: Refusal, subject: str) -> Refusal:
        """Return a refusal that also tells of the silence."""
        return Refusal(f"{refusal.message}; {self.describe(subject)}", self.hint)


class SilentJob:
    """Knows how long the current job has been silent, as of the last check of timeouts.

    The present time would not do: after a pause, the job's heartbeats may not have been read yet.
    """

    def __init__(self, config: Config, members: Membership, cut_off: CutOffWatch) -> None:
        self._config, self._members, self._cut_off = config, members, cut_off
        self.resumed = ResumedJob(config, members)
        self._plan: PlanMessage | None = None
        self._checked = 0.0
        self._heard = math.inf
        self._doubt = ""

    def update(self, plan: PlanMessage | None, now: float) -> None:
        """Measure the silence of a job, whose plan is None until it runs."""
        self._plan, self._checked = plan, now
        self._heard = self._find_last_heard()
        self._doubt = ""
        if self.is_silent and not self.resumed.awaits_workers:
            self._doubt = self._find_doubt()

    def clear(self) -> None:
        """Forget a job that has failed or ended."""
        self._plan, self._heard, self._doubt = None, math.inf, ""

    @property
    def seconds(self) -> float:
        """The time for which nobody has heard any of the job's workers."""
        return max(0.0, self._checked - self._heard)

    @property
    def is_silent(self) -> bool:
        """Whether the silence is longer than any between two heartbeats."""
        return self.seconds > self._config.silence

    @property
    def _limit(self) -> float:
        """The seconds of silence after which the job makes way, or 0 if it never does."""
        if self.resumed.awaits_workers:
            return self.resumed.return_time
        return self._config.reclaim_after

    def is_due(self) -> bool:
        """Return whether the job must end if another one needs its place."""
        limit = self._limit
        if not limit or not self.is_silent or self.seconds < limit or self._doubt:
            return False
        has_returned = self._checked - self._find_last_heard() < limit
        return self._cut_off.has_listened(self._checked) and not has_returned

    def judge(self, since: float) -> Silence | None:
        """Return what to tell a job that has needed this one's place ``since`` then, or None."""
        limit = self._limit
        patience = self._members.patience
        rule = f"makes way after {limit:g} s of silence (reclaim_after)"
        if self.resumed.awaits_workers:
            rule = "makes way unless its workers return to the restarted coordinator within seconds"
        if not self.is_silent:
            # Its machines may have vanished a moment ago, with their last messages on the way.
            if limit and self._heard <= since + self._config.reconnect:
                return Silence("has not been heard yet", rule, "", ends_soon=True)
            return None
        state = f"has been silent for {self.seconds:.0f} s"
        is_in_doubt = self._cut_off.is_in_doubt(self._checked)
        if is_in_doubt and self.seconds >= patience:
            return Silence(state, "ends unless it is back within seconds", "", ends_soon=True)
        if limit and (is_in_doubt or not self._doubt):
            return Silence(state, rule, "", ends_soon=True)
        if limit:
            outlook = f"reclaim_after does not end it, since {self._doubt}"
            return Silence(state, outlook, f"if its machines are gone, {_STOP}", ends_soon=False)
        wait = patience or self._config.lease
        outlook = f"is waited for up to {wait:g} s, since reclaim_after is not set"
        hint = f"wait, or {_STOP}; with --reclaim-after 60, the coordinator does that by itself"
        return Silence(state, outlook, hint, ends_soon=False)

    def build_failure(self) -> Failed:
        """Return the error of a job that makes way."""
        if self.resumed.awaits_workers:
            return self._build_restart_failure()
        text = (
            f"job {self._members.job!r} was ended to make way for another: none of its workers had "
            f"been heard for {self.seconds:.0f} s, and reclaim_after is "
            f"{self._config.reclaim_after:g} s"
        )
        hint = (
            "its machines were suspended or unreachable; start it again from its last checkpoint, "
            "and raise the coordinator's reclaim_after if such pauses are normal"
        )
        return failed(0, GradsumError(text, hint=hint))

    def _build_restart_failure(self) -> Failed:
        text = (
            f"job {self._members.job!r} was ended to make way for another: none of its workers had "
            "returned since the coordinator was restarted"
        )
        hint = "if it has not finished, start it again from its last checkpoint"
        return failed(0, GradsumError(text, hint=hint))

    def list_silent_daemons(self) -> list[Member]:
        """Return the servers and relays that the coordinator does not hear either."""
        daemons = (each for each in self._members.everyone() if not each.is_worker)
        return [each for each in daemons if not (self._is_heard(each) or each.busy)]

    def _is_heard(self, member: Member) -> bool:
        return self._checked - member.heard <= self._config.silence

    def _find_last_heard(self) -> float:
        workers = [worker for worker in self._members.workers.values() if worker.present]
        if not workers:
            return math.inf
        times = [max(worker.heard, worker.alive) for worker in workers]
        if self._plan is None:
            return max(times)
        trusts_servers = True
        for relay in self._list_relays(self._plan, {worker.rank for worker in workers}):
            if WORKER_SILENCE not in relay.info:
                times.append(max(relay.heard, relay.alive))
                continue
            times.append(relay.heard - _read_silence(relay))
            # Servers cannot tell a relay from its workers, and hear it even if those are stopped.
            # The job cannot train without them, so the servers' reports then prove nothing.
            if self._is_heard(relay) and _read_silence(relay) > self._config.silence:
                trusts_servers = False
        if trusts_servers:
            times += [each.heard - _read_silence(each) for each in self._members.servers.values()]
        return max(times)

    def _list_relays(self, plan: PlanMessage, ranks: set[int]) -> list[Member]:
        """Return the relays to which any of these ranks push."""
        relays = self._members.relays
        if relays.stand_by:
            return []
        machines = (machine for machine in plan.machines if not ranks.isdisjoint(machine.ranks))
        used = {machine.relays[-1].incarnation for machine in machines}
        return [relay for relay in relays.members.values() if relay.incarnation in used]

    def _find_doubt(self) -> str:
        """Return why a server might still hear the job's workers, or "" if none does."""
        members, plan = self._members, self._plan
        used = set() if plan is None else {server.incarnation for server in plan.servers}
        servers = [each for each in members.servers.values() if each.incarnation in used]
        heard = [server for server in servers if self._is_heard(server)]
        if any(WORKER_SILENCE not in server.info for server in heard):
            return "a server has not reported yet whether it still trains"
        if any(_read_silence(server) < math.inf for server in heard):
            return ""
        machines = {worker.machine for worker in members.workers.values()}
        for server in servers:
            if self._is_heard(server) or server.hello.owner or server.machine in machines:
                continue
            has_reported = self._config.silence < _read_silence(server) < math.inf
            if not has_reported:
                return "its servers are silent too, and may still be summing for it"
        return ""


class ReclaimedWorkers:
    """Remembers the errors for the workers of jobs that have made way, by their tokens."""

    def __init__(self) -> None:
        self.failures: dict[bytes, Failed] = {}

    def add(self, failures: dict[bytes, Failed]) -> None:
        """Remember these workers, and forget the oldest ones if there are too many."""
        self.failures |= failures
        for token in list(self.failures)[:-MAX_REMEMBERED]:
            del self.failures[token]


def _read_silence(server: Member) -> float:
    """Return the seconds since a server or relay heard a worker, or infinity without any."""
    seconds = server.info.get(WORKER_SILENCE)
    return seconds if isinstance(seconds, float) and seconds >= 0 else math.inf
