"""Rendezvous: registers processes and waits until the job has all its members.

- A waiting process is told at once, and again every two seconds in case the message is lost, which
  members are missing.
- The log gets a line whenever the list of missing members changes.
- The start has a deadline, counted from the job's first worker. A longer timeout of a script
  extends it while workers are missing.
"""

from __future__ import annotations

import math
from typing import Final

from gradsum.errors import StallTimeout
from gradsum.proto.control import Hello, Left, Refusal, Waiting, Welcome
from gradsum.scheduler.members.admission import DelayedRefusal, decide_admission
from gradsum.scheduler.members.job_settings import Config
from gradsum.scheduler.members.member import RELAY, SERVER, Member, MemberState
from gradsum.scheduler.members.membership import SMALL_JOB_WORKERS, Membership
from gradsum.scheduler.members.nodes import find_node_size
from gradsum.scheduler.members.outbox import Outbox
from gradsum.scheduler.members.waits import extend_timeout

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

    def open(self, now: float) -> None:
        """Start the timeout within which all members of a job must register."""
        self._deadline = now + self._config.start_timeout
        self._repeat = now
        self._last = ""

    @property
    def text(self) -> str:
        """A message that lists the missing and the present members."""
        return f"waiting for {self._members.missing()}"

    def _recent_text(self, now: float) -> str:
        """Return the list of missing members, cached for a second in large jobs."""
        if len(self._members.workers) <= SMALL_JOB_WORKERS or now >= self._cached_text[0] + 1.0:
            self._cached_text = (now, self.text)
        return self._cached_text[1]

    def announce(self, now: float) -> StallTimeout | None:
        """Periodically tell all members who is missing. Return an error after ``start_timeout``."""
        limit, workers = self._config.start_timeout, self._members.workers
        if now >= self._deadline and len(workers) < self._members.size:
            limit = extend_timeout(limit, workers.values())
        if now >= self._deadline + (limit - self._config.start_timeout):
            return StallTimeout(
                f"the job did not start within {limit:g} s: {self.text}",
                hint="start the missing processes, or raise start_timeout",
            )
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
        place = decide_admission(self._members, hello)
        since = self._deferred[peer][1] if peer in self._deferred else now
        late = now - since >= self._config.reconnect
        if isinstance(place, DelayedRefusal) and late and not place.waits:
            place = place.refusal
        if place is None or isinstance(place, DelayedRefusal):
            self._postpone(peer, hello, since, now, place)
            return None
        self.forget(peer)
        who = f"{hello.role[:40]} ({hello.host[:200]}:pid {hello.pid})"
        if isinstance(place, Left):
            self._outbox.log("info", f"{who} joined too late: job {hello.job!r} is over")
            self.welcome(Member(hello, place.rank, 0, b"", peer, now, MemberState.JOINING))
            self._outbox.peer(peer, place)
            self._members.departed[peer] = place.rank
            return None
        if isinstance(place, Refusal):
            self._outbox.log("warning", f"{who} refused: {place.message}", "refused")
            self._outbox.peer(peer, place)
            return None
        member = self._members.enter(place, peer, hello, now)
        again = f", restart {hello.restart}" if hello.restart else ""
        text = f"{member.title} is registered, incarnation {member.incarnation}{again}"
        self._outbox.log("info", text)
        return member

    def welcome(self, member: Member) -> None:
        """Send a member its rank, its token and the job's parameters."""
        config, late = self._config, member.state is MemberState.JOINING
        size = config.workers
        if late:
            size = sum(other.present for other in self._members.workers.values())
        identity = (member.incarnation, member.token)
        shares = member.hello.role == SERVER and member.hello.launcher  # an agent has started it
        welcome = Welcome(
            self._coordinator,
            member.rank,
            size,
            *identity,
            config.beat,
            config.lease,
            config.min_workers,
            late,
            config.share if shares else 1.0,
            config.places,
            find_node_size(self._members) if late else 0,
        )
        self._outbox.peer(member.peer, welcome)

    def _postpone(
        self, peer: bytes, hello: Hello, since: float, now: float, doubt: DelayedRefusal | None
    ) -> None:
        """Defer a process's admission, and periodically tell it why it is waiting."""
        if peer not in self._deferred and len(self._deferred) >= MAX_DEFERRED:
            self._outbox.peer(
                peer, Refusal("too many processes are waiting for a job", "try later")
            )
            return
        told = self._deferred[peer][2] if peer in self._deferred else -math.inf
        if now - told >= self._config.waiting_every:
            told = now
            text = f"job {self._members.job!r} is ending; waiting for the next one to begin"
            if not (self._members.sealed or self._members.ending):
                text = "no job is running yet; this worker has no rank and waits to join one"
            if hello.role == RELAY:
                text = "waiting for this machine's previous relay to reconnect or time out"
            if doubt is not None:
                text = f"{doubt.refusal.message}; waiting to see whether that changes"
            self._outbox.peer(peer, Waiting(text))
        self._deferred[peer] = (hello, since, told)

    def forget(self, peer: bytes) -> None:
        """Remove a process from the list of those awaiting admission."""
        self._deferred.pop(peer, None)

    @property
    def deferred(self) -> list[tuple[bytes, Hello]]:
        """The ZeroMQ routing IDs and Hello messages of processes whose admission is deferred."""
        return [(peer, hello) for peer, (hello, *_) in self._deferred.items()]
