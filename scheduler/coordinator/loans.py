"""Lends a job servers beyond ``--servers``, and takes them back for other jobs (E16).

- A job borrows only if it passes fences, at which slices can move, and has no running value.
- A recalled server drains. If the job reaches no fence within seconds, the server's slices move in
  a forced epoch, as after its loss. That keeps all sums, since the workers push them again.
- A server's shards count as one server, and are given back together (E22).
- A rank that has left cannot push again. So the server must then confirm that it holds nothing for
  the other ranks, such as a broadcast that they have yet to read.
- A job returns its surplus just before its first running value is registered. A server that has
  served such a value may have the only copy of the pushes of a rank that is about to leave (R3).
- The limit on a job's bytes does not count borrowed servers, so it always fits on the others.
"""

from __future__ import annotations

from typing import Final

from gradsum.errors import PeerLost
from gradsum.proto.control import SETTLED, JobEnd, Register
from gradsum.scheduler.coordinator.changes.next_plan import frozen_reason
from gradsum.scheduler.coordinator.changes.registry import room
from gradsum.scheduler.coordinator.job import RunningJob
from gradsum.scheduler.coordinator.job_phases import JobPhase, JobPhases
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import Member, MemberState
from gradsum.scheduler.coordinator.members.membership import Membership, group_shards
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.resync import Resync
from gradsum.scheduler.plan.policy import STATE
from gradsum.scheduler.plan.table import parse_spec

DRAIN_TIME: Final = 2.0
"""Seconds that a recalled server waits for a fence before its slices move in a forced epoch.

The wait is short because it delays the start of another job. A forced epoch costs little: the
workers only send their unfinished pushes again.
"""

_NO_SERVER: Final = "no server of the job is left"


class Loans:
    """The servers that one job of a multi-job service has beyond those that it needs."""

    def __init__(
        self, config: Config, members: Membership, outbox: Outbox, phases: JobPhases, resync: Resync
    ) -> None:
        self._config = config
        self._members = members
        self._outbox = outbox
        self._phases = phases
        self._resync = resync

    def can_borrow(self) -> bool:
        """Return whether the job can use a further server now, and return it later."""
        job = self._phases.job
        if job is None or self._phases.phase is not JobPhase.RUNNING:
            return False
        members = self._members
        if frozen_reason(job.registry.table) or self.list_recalled():
            return False
        if members.left and not self._config.elastic:  # the job is ending
            return False
        workers = [members.workers[rank] for rank in members.training_ranks]
        return bool(workers) and (job.plans.fences.stepless or all(each.step for each in workers))

    def list_recalled(self) -> list[Member]:
        """Return the servers that are on their way back to the service."""
        return [each for each in self._members.servers.values() if each.recalled is not None]

    def list_returnable(self) -> list[Member]:
        """Return the servers of which the job could give back any one, the borrowed ones first."""
        members = self._members
        staying = [members.servers[index] for index in sorted(members.staying_servers)]
        servers = group_shards(staying)
        if len(servers) <= members.server_count or self._phases.phase is JobPhase.FAILED:
            return []
        borrowed = members.list_borrowed()
        own = [server for server in staying if server.hello.owner]
        surplus = [*reversed(borrowed), *reversed(own)]
        whole = [each for each in servers if all(self._can_spare(one, staying) for one in each)]
        spared = {shard.incarnation for server in whole for shard in server}
        return [server for server in surplus if server.incarnation in spared]

    def _can_spare(self, server: Member, staying: list[Member]) -> bool:
        job = self._phases.job
        if server.closed is not None or server.is_draining:
            return False
        if job is None or not job.plans.needs(server):
            return True
        if self._may_have_only_copy(job, server):
            return False
        if not server.hello.owner:  # it does not count toward the limit on the job's bytes
            return True
        rest = room(other.hello for other in staying if other is not server)
        return bool(self._config.max_job_bytes) or not rest or job.registry.nbytes <= rest

    def _may_have_only_copy(self, job: RunningJob, server: Member) -> bool:
        """Return whether a server may hold a push that a departed rank cannot repeat."""
        if job.registry.table.running:
            return not all(worker.present for worker in self._members.workers.values())
        return bool(job.left) and server.info.get(SETTLED) != len(job.left)

    def recall(self, server: Member, reason: str, now: float) -> None:
        """Begin to give back one of ``list_returnable``, with the other shards of its server."""
        for shards in group_shards(self._members.servers.values()):
            if any(shard is server for shard in shards):
                for shard in shards:
                    shard.recalled = now
        self._outbox.log("info", f"{server.title} is given back, since {reason}")

    def prepare_registration(self, worker: Member, message: Register, now: float) -> None:
        """Give back the surplus if a request is about to add the job's first running value."""
        job, members = self._phases.job, self._members
        if job is None or self._phases.phase is not JobPhase.RUNNING or job.registry.table.running:
            return
        if job.left or members.count_servers() <= members.server_count:
            return
        named = job.preview_registration(worker, message) if worker.is_worker else None
        specs = map(parse_spec, () if named is None else named.specs)
        value = next((spec for spec in specs if spec.policy.op == STATE), None)
        if value is None:
            return
        while lent := [server for server in self.list_returnable() if not server.hello.owner]:
            self.recall(lent[0], f"the running value {value.name!r} cannot be resliced", now)
        if members.count_staying_servers() >= members.server_count:
            for server in filter(job.plans.needs, self.list_recalled()):
                self._force_out(job, server, now)

    def advance(self, now: float) -> None:
        """Release each recalled server that the job has stopped using, or must stop using now."""
        job = self._phases.job
        if job is not None and (reason := frozen_reason(job.registry.table)):
            lent = [server for server in self.list_returnable() if not server.hello.owner]
            if lent:
                self.recall(lent[0], reason, now)
        for shards in group_shards(self.list_recalled()):
            if self._members.count_staying_servers() < self._members.server_count:
                for shard in shards:  # the job has lost another server meanwhile
                    shard.recalled = None
        for server in self.list_recalled():
            if self._phases.phase is JobPhase.WAITING:
                self._release(server, now)
            elif job is not None and self._phases.phase is JobPhase.RUNNING:
                self._take_back(job, server, now)

    def _take_back(self, job: RunningJob, server: Member, now: float) -> None:
        members = self._members
        if not job.plans.needs(server):
            workers = (members.workers[rank] for rank in members.training_ranks)
            if all(worker.epoch >= job.plans.current.epoch for worker in workers):
                self._release(server, now)
        elif self._may_have_only_copy(job, server):
            server.recalled = None
        elif self._must_force(job, server, now):
            self._force_out(job, server, now)

    def _force_out(self, job: RunningJob, server: Member, now: float) -> None:
        self._release(server, now)
        job.plans.reassign_lost_servers(now, PeerLost(_NO_SERVER, hint="start another one"))
        self._phases.propose(job, now)

    def _must_force(self, job: RunningJob, server: Member, now: float) -> bool:
        """Return whether a recalled server's slices must move without a fence."""
        if job.plans.proposal is not None or server.recalled is None:
            return False
        if frozen_reason(job.registry.table) or job.left:  # no further fence opens
            return True
        return now - server.recalled >= min(self._config.server_wait, DRAIN_TIME)

    def _release(self, server: Member, now: float) -> None:
        """Tell a server that its job is over, and that it must register again for the next."""
        self._outbox.peer(server.peer, JobEnd(self._phases.name, failed=False))
        self._resync.refuse(server.peer)
        self._phases.depart(server, MemberState.LOST, now)
