"""Rendezvous: registers processes and waits until the job has all its members.

- A waiting process is told at once, and again every two seconds in case the message is lost, which
  members are missing.
- The log gets a line whenever the list of missing members changes.
- The start has a deadline, counted from the job's first worker. A longer timeout of a script
  extends it while workers are missing.
- At the deadline, an elastic job starts with its whole nodes if they reach its minimum (E12).
- A worker that needs the place of a silent job waits if that job is about to end (E18).
"""

from __future__ import annotations

import math
from typing import Final

from gradsum.errors import StallTimeout
from gradsum.proto.control import HeartbeatReply, Hello, Left, Refusal, Waiting, Welcome
from gradsum.scheduler.coordinator.members.admission import (
    AWAITS_LEASE,
    Decision,
    DelayedRefusal,
    could_start_job,
    decide_admission,
    refuse_malformed,
)
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.leases import USUAL_LEASE
from gradsum.scheduler.coordinator.members.member import RELAY, SERVER, Member, MemberState
from gradsum.scheduler.coordinator.members.membership import SMALL_JOB_WORKERS, Membership
from gradsum.scheduler.coordinator.members.minimum import list_whole_nodes
from gradsum.scheduler.coordinator.members.nodes import find_node_size
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.own_settings import OwnSettings
from gradsum.scheduler.coordinator.members.silent_job import Silence, SilentJob
from gradsum.scheduler.coordinator.members.waits import extend_timeout

MAX_DEFERRED: Final = 4096  # maximum processes awaiting admission


class Rendezvous:
    """Registers processes, reports missing members, and holds deferred admissions."""

    def __init__(
        self, config: Config, coordinator: str, members: Membership, outbox: Outbox
    ) -> None:
        self._config = config
        self._coordinator = coordinator
        self._members = members
        self._outbox = outbox
        self._deferred: dict[bytes, tuple[Hello, float, float]] = {}  # with arrival, last answer
        self._last = ""
        self._cached_text = (0.0, "")
        self._repeat = 0.0
        self._deadline = 0.0
        self._servers_due = math.inf  # from then on, the job starts with what it can get
        self._neighbors_due = math.inf  # from then on, it may take the servers of its machines
        self.is_resumed = False  # the wait began under an earlier coordinator process
        self.silence: SilentJob | None = None  # of the current job
        self.own_settings: OwnSettings | None = None  # of the current job
        self.obstacle = ""  # why the service cannot give the job its servers

    def open(self, now: float) -> None:
        """Start the timeout within which all members of a job must register."""
        self._deadline = now + self._config.start_timeout
        self._members.needed_servers = self._config.servers
        self._members.adopts_neighbors = False
        self._servers_due = now + self._config.server_wait
        self._neighbors_due = now + min(self._config.server_wait, USUAL_LEASE)
        self.is_resumed = False
        self._repeat = now
        self._last = ""

    @property
    def text(self) -> str:
        """A message that lists the missing and the present members."""
        config, text = self._config, f"waiting for {self._members.missing()}"
        if 0 < config.min_workers <= len(self._members.workers) < config.workers:
            text += f"; after {config.start_timeout:g} s (start_timeout), --min-workers are enough"
        if 0 < config.min_servers <= self._members.count_servers() < self._members.needed_servers:
            text += f"; after {config.server_wait:g} s, --min-servers are enough"
        return f"{text}; {self.obstacle}" if self.obstacle else text

    def _recent_text(self, now: float) -> str:
        """Return the list of missing members, cached for a second in large jobs."""
        if len(self._members.workers) <= SMALL_JOB_WORKERS or now >= self._cached_text[0] + 1.0:
            self._cached_text = (now, self.text)
        return self._cached_text[1]

    def _find_expired_limit(self, now: float) -> float:
        """Return the timeout of the start if it has expired, else 0."""
        limit, workers = self._config.start_timeout, self._members.workers
        if now >= self._deadline and len(workers) < self._members.size:
            limit = extend_timeout(limit, workers.values())
        return limit if now >= self._deadline + (limit - self._config.start_timeout) else 0.0

    def choose_starters(self, now: float) -> list[Member]:
        """Return the workers with which the job starts now, in rank order, or none."""
        members, config = self._members, self._config
        self._lower_demands(now)
        if members.complete:
            return [worker for _, worker in sorted(members.workers.items())]
        if not config.elastic or not members.has_enough_servers:
            return []
        if self.is_resumed:  # the workers' own timeouts have not begun again
            now += max(0.0, self._deadline - self._find_first_arrival() - config.start_timeout)
        whole = list_whole_nodes(members) if self._find_expired_limit(now) else []
        return whole if len(whole) >= config.min_workers else []

    def _lower_demands(self, now: float) -> None:
        """Let a job that has waited for servers start with fewer, or with those of its machines."""
        members = self._members
        if now < self._neighbors_due:
            return
        if self._config.min_servers and now >= self._servers_due:
            members.needed_servers = min(members.needed_servers, self._config.min_servers)
        # A command may hide its launcher's ID from the workers, as a container does.
        if len(members.workers) >= members.size and not (members.complete or members.list_owners()):
            members.adopts_neighbors = True

    def _find_first_arrival(self) -> float:
        return min((w.heard - w.idle for w in self._members.workers.values()), default=math.inf)

    def announce(self, now: float) -> StallTimeout | None:
        """Periodically tell all members who is missing. Return an error after ``start_timeout``."""
        least = self._config.min_workers
        if (limit := self._find_expired_limit(now)) and not self.choose_starters(now):
            text = f"the job did not start within {limit:g} s: {self.text}"
            if least and (whole := len(list_whole_nodes(self._members))) < least:
                text += f"; workers in whole nodes: {whole}, needed: {least} (--min-workers)"
            return StallTimeout(text, hint="start the missing processes, or raise start_timeout")
        if now >= self._repeat:
            self._repeat = now + self._config.waiting_every
            self._outbox.workers(Waiting(self.text))
            self._outbox.servers(Waiting(self.text))
            if self.text != self._last:
                self._last = self.text
                self._outbox.log("info", self.text)
        return None

    def greet(self, member: Member, now: float) -> None:
        """Tell a new member which processes have yet to register, and tell all members if that
        is due.
        """
        if now >= self._repeat:
            self.announce(now)
        else:
            self._outbox.peer(member.peer, Waiting(self._recent_text(now)))

    def receive(self, peer: bytes, hello: Hello, now: float) -> Member | None:
        """Register or reconnect the sender of a registration request (Hello).

        Return None if refused or deferred.
        """
        member = self._members.known(peer, hello)
        if member is not None:
            return self._members.rebind(member.token, peer)
        place, hello = self._decide(hello)
        since = self._deferred[peer][1] if peer in self._deferred else now
        late = now - since >= self._config.reconnect
        silence = self._judge_silence(hello, since, place)
        if silence is not None and silence.ends_soon:
            text = silence.describe(f"job {self._members.job!r}")
            self._postpone(peer, hello, since, now, None, text)
            return None
        if isinstance(place, DelayedRefusal) and late and not place.waits:
            if all(max(holder.heard, holder.alive) > since for holder in place.holders):
                place = place.refusal
        if place is None or isinstance(place, DelayedRefusal):
            self._postpone(peer, hello, since, now, place)
            return None
        self.forget(peer)
        who = f"{hello.role[:40]} ({hello.host[:200]}:pid {hello.pid})"
        if isinstance(place, Left):
            self._outbox.log("info", f"{who} joined too late: job {hello.job!r} is over")
            latecomer = Member(hello, place.rank, 0, b"", peer, now, MemberState.JOINING)
            self.welcome(latecomer)
            self._outbox.peer(peer, place)
            self._members.departed[peer] = latecomer
            return None
        if isinstance(place, Refusal):
            if silence is not None:
                place = silence.extend(place, "that job")
            self._outbox.log("warning", f"{who} refused: {place.message}", "refused")
            self._outbox.peer(peer, place)
            return None
        member = self._members.enter(place, peer, hello, now)
        again = f", restart {hello.restart}" if hello.restart else ""
        text = f"{member.title} is registered, incarnation {member.incarnation}{again}"
        self._outbox.log("info", text)
        return member

    def _decide(self, hello: Hello) -> tuple[Decision, Hello]:
        """Return the decision on a new process, and its Hello with the settings of its job."""
        if self._may_end_for_nothing(hello):
            return None, hello
        if self.own_settings is not None and (refusal := self.own_settings.prepare(hello)):
            return refusal, hello
        place = decide_admission(self._members, hello)
        if self.own_settings is None or not isinstance(place, int):
            return place, hello
        admitted = self.own_settings.admit(hello)
        if isinstance(admitted, Refusal):
            return admitted, hello
        return place, admitted

    def _may_end_for_nothing(self, hello: Hello) -> bool:
        """Return whether a server with ``--once`` would join a resumed job that may be long gone.

        It would exit when that job makes way for the one that it was started for (E18b).
        """
        if not hello.serves_once or refuse_malformed(hello) is not None:
            return False
        return self.silence is not None and self.silence.resumed.awaits_workers

    def _could_start_job(self, hello: Hello) -> bool:
        return could_start_job(self._members, hello, any_size=self._config.one_job)

    def _judge_silence(self, hello: Hello, since: float, place: Decision) -> Silence | None:
        """Return what to tell a process of the job's silence, if that is in its way."""
        if self.silence is None or isinstance(place, Left):
            return None
        # A free rank is of no use in a running job that has no worker left to admit it.
        if isinstance(place, int) and not (self._members.sealed and self.silence.is_silent):
            return None
        silence = self.silence.judge(since)
        return silence if silence is not None and self._could_start_job(hello) else None

    def needs_place(self, peer: bytes) -> bool:
        """Return whether a process is a worker that waits to start a job in place of this one."""
        return peer in self._deferred and self._could_start_job(self._deferred[peer][0])

    def welcome(self, member: Member) -> None:
        """Send a member its rank, its token and the job's parameters."""
        config, late = self._config, member.state is MemberState.JOINING
        size = config.workers
        if late:
            size = sum(other.present for other in self._members.workers.values())
        identity = (member.incarnation, member.token)
        shares = member.hello.role == SERVER and member.hello.launcher  # an agent has started it
        shards = self._members.shards.get(member.hello.run, 0)  # that a server is to start (E22)
        member.interval = config.beat
        # Servers and relays give up after a silent lease, and large jobs have long events.
        lease = config.lease if member.is_worker else config.lease * config.slowdown
        welcome = Welcome(
            self._coordinator,
            member.rank,
            size,
            *identity,
            config.beat,
            lease,
            config.min_workers,
            late,
            config.share if shares else config.workers / config.places if late else 1.0,
            config.places,
            find_node_size(self._members) if late else shards,
        )
        self._outbox.peer(member.peer, welcome)
        # A plan may use the member at once, and a cut may begin before its first heartbeat.
        if (limit := self._members.outage_limit) > self._members.patience:
            self._outbox.peer(member.peer, HeartbeatReply(0, 0, 0, (), limit))

    def _postpone(
        self,
        peer: bytes,
        hello: Hello,
        since: float,
        now: float,
        doubt: DelayedRefusal | None,
        reason: str = "",
    ) -> None:
        """Defer a process's admission, and periodically tell it why it is waiting."""
        if peer not in self._deferred and len(self._deferred) >= MAX_DEFERRED:
            self._outbox.peer(
                peer, Refusal("too many processes are waiting for a job", "try later")
            )
            return
        told = self._deferred[peer][2] if peer in self._deferred else -math.inf
        pause, suffix = self._config.waiting_every, "; waiting to see whether that changes"
        if doubt is not None and doubt.holders:  # its connect_timeout may allow only for a refusal
            pause, suffix = min(pause, self._config.reconnect), AWAITS_LEASE
        if reason:
            pause = min(pause, self._config.reconnect)
        if now - told >= pause:
            told = now
            text = reason or self._explain_deferral(hello)
            if doubt is not None:
                text = doubt.refusal.message + suffix
            self._outbox.peer(peer, Waiting(text))
        self._deferred[peer] = (hello, since, told)

    def _explain_deferral(self, hello: Hello) -> str:
        members, job = self._members, f"job {self._members.job!r}"
        if hello.role == RELAY:
            return "waiting for this machine's previous relay to reconnect or time out"
        present = [worker for worker in members.workers.values() if worker.present]
        if not members.ending and any(not worker.peer for worker in present):
            return f"waiting for the workers of {job} to reconnect to the restarted coordinator"
        goes_on = members.places and any(worker.closed is None for worker in present)
        if members.ending or (members.sealed and not goes_on):
            return f"{job} is ending; waiting for the next one to begin"
        if any(worker.rank == hello.rank and worker.closed is not None for worker in present):
            return f"waiting for the previous process of rank {hello.rank} to reconnect or time out"
        if members.sealed or members.job not in (None, hello.job):
            return f"waiting for the end of {job}"
        return "no job is running yet; this worker has no rank and waits to join one"

    def forget(self, peer: bytes) -> None:
        """Remove a process from the list of those awaiting admission."""
        self._deferred.pop(peer, None)

    @property
    def deferred(self) -> list[tuple[bytes, Hello]]:
        """The ZeroMQ routing IDs and Hello messages of processes whose admission is deferred."""
        return [(peer, hello) for peer, (hello, *_) in self._deferred.items()]
