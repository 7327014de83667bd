"""The state machine of a multi-job coordinator: ``step(event, now) -> actions``.

- Each job has its own CoordinatorCore for its lifetime.
- A routing ID belongs to one job, determined by its Hello or, after a reconnect, by its token. No
  message reaches another job's core.
- Idle servers are assigned to jobs that need them. When a job ends, its servers are told that they
  are unknown; those that keep running register again for the next job.
- A finished job's core keeps replying to its workers until the job's name is reused.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from gradsum.errors import GradsumError, UsageError
from gradsum.proto.control import (
    Heartbeat,
    Hello,
    Leave,
    Pulse,
    Refusal,
    StatusQuery,
    StatusReply,
    StopJob,
    Waiting,
)
from gradsum.proto.plans import Replan
from gradsum.scheduler.coordinator.job_phases import Phase
from gradsum.scheduler.coordinator.jobs.hosted_job import Slot
from gradsum.scheduler.coordinator.jobs.names import (
    NEEDS_NAME,
    identify_run,
    make_suffix,
    resolve_name,
)
from gradsum.scheduler.coordinator.jobs.service_limits import (
    NAMES,
    Terms,
    mismatch,
    refuse_name,
    unknown,
)
from gradsum.scheduler.coordinator.jobs.service_status import overview
from gradsum.scheduler.coordinator.jobs.waiting_room import WaitingRoom
from gradsum.scheduler.members.admission import comes_back, malformed
from gradsum.scheduler.members.events import (
    Action,
    Disconnected,
    Event,
    Junk,
    Log,
    Received,
    Send,
    Tick,
    TurnedAway,
)
from gradsum.scheduler.members.gather import failed
from gradsum.scheduler.members.member import SERVER, WORKER

PULSE: Final = b"pulse"  # routing ID prefix reserved for liveness probe connections
REMEMBERED: Final = 64  # finished jobs whose outcome can still be queried
SURE: Final = 0.9
"""Seconds to delay a refusal in case a job is about to end. Hello is retried every second."""


class ServiceCore:
    """Routes events to the cores of concurrent jobs and assigns servers to them.

    ``name`` is the coordinator's ID (E9), ``begin`` creates a job from its name and world size, and
    ``slots`` are the jobs resumed from journals.
    """

    def __init__(
        self,
        terms: Terms,
        name: str,
        begin: Callable[[str, int, float], Slot],
        slots: Iterable[Slot] = (),
    ) -> None:
        self.terms = terms
        self.name = name
        self._begin = begin
        self._jobs = {slot.job: slot for slot in slots}
        self._owners: dict[bytes, Slot] = {}
        self._room = WaitingRoom()
        self._turned_away = 0

    @property
    def active(self) -> list[Slot]:
        """The unfinished jobs, oldest first."""
        return [slot for slot in self._jobs.values() if not slot.over]

    @property
    def phase(self) -> Phase:
        """RUNNING if any job is active, else IDLE."""
        return Phase.RUNNING if self.active else Phase.IDLE

    def who(self, peer: bytes) -> str:
        """Return "job: member" for this routing ID, or "" for an unknown process."""
        slot = self._owners.get(peer)
        name = slot.core.who(peer) if slot else ""
        return f"{slot.job}: {name}" if slot and name else ""

    def next_deadline(self) -> float | None:
        """Return when the next Tick is due, or None if none is scheduled."""
        due = min((slot.deadline for slot in self.active), default=math.inf)
        return None if due == math.inf else due

    def status(self) -> dict[str, Any]:
        """Return the service-wide data that ``gradsum status`` shows when no job is named."""
        about = {"coordinator": self.name, "turned_away": self._turned_away}
        return overview(self.active, self._room, self.terms) | about

    def step(self, event: Event, now: float) -> list[Action]:
        """Process one event and return the resulting actions in order."""
        match event:
            case Received(peer, message):
                return list(self._received(peer, message, now))
            case Disconnected(peer):
                self._room.leave(peer)
                slot = self._owners.get(peer)
                if slot is None:
                    return []
                self._unbind(peer)
                return list(self._feed(slot, event, now))
            case TurnedAway(connections):
                self._turned_away = connections
                return []
            case Tick():  # one core at a time, so that a failure in one does not delay the others
                late = min(self.active, key=lambda slot: slot.deadline, default=None)
                return [] if late is None else list(self._feed(late, event, now))
        return [action for slot in self.active for action in self._feed(slot, event, now)]

    def _received(self, peer: bytes, message: Any, now: float) -> Iterator[Action]:
        slot = self._owners.get(peer)
        match message:
            case StatusQuery() | StopJob() | Replan():
                yield from self._asked(peer, message, now)
                return
            case Pulse():
                slot = next((each for each in self.active if peer in each.pulses), None)
            case Hello() if slot is None or slot.over:
                self._unbind(peer)
                yield from self._greet(peer, message, now)
                return
            case Heartbeat() if slot is None:
                holders = (s for s in self.active if s.core.members.holds(message.token))
                slot = next(holders, None)
                if slot is None:
                    yield self._unknown(peer)
                    return
                role = next(
                    m.hello.role for m in slot.core.members.everyone() if m.token == message.token
                )
                self._bind(slot, peer, role)
        if slot is None and isinstance(message, Leave):
            yield self._unknown(peer)  # its job is over
            return
        if slot is None:
            yield Junk(peer, f"{type(message).__name__} from an unknown process")
            return
        if isinstance(message, Hello):
            message = self._own(slot, message)
        yield from self._feed(slot, Received(peer, message), now)

    def _asked(self, peer: bytes, message: Any, now: float) -> Iterator[Action]:
        """Route a status, stop or replan request to its job, or reply on behalf of the service."""
        active = {slot.job: slot for slot in self.active}
        if isinstance(message, Replan):
            slot = next(iter(active.values())) if len(active) == 1 else None
            error = UsageError(
                f"{len(active)} jobs are running",
                hint="a plan can be changed only while exactly one job is running",
            )
        else:
            slot, error = active.get(message.job), unknown(message.job)
        if slot is not None:
            yield from self._feed(slot, Received(peer, message), now)
        elif isinstance(message, StatusQuery) and not message.job:
            yield Send(peer, StatusReply(message.req, self.status()))
        else:
            yield Send(peer, failed(message.req, error))

    # -- processes that say hello --------------------------------------------------------------

    def _greet(self, peer: bytes, hello: Hello, now: float) -> Iterator[Action]:
        refusal = malformed(hello) or (None if hello.role == SERVER else refuse_name(hello))
        if refusal is not None:
            yield from self._refuse(peer, hello, refusal)
            return
        hello = identify_run(hello)
        name = resolve_name(hello, self._jobs)
        if name is None and hello.role == WORKER:
            yield from self._refuse(peer, hello, NEEDS_NAME)
            return
        guest = self._room.enter(peer, hello, now)
        if guest is None:
            yield Send(peer, Refusal("too many processes are waiting for a job", "try later"))
            return
        if hello.role == SERVER:  # the reply tells the server that this is a multi-job service
            yield Send(peer, Waiting("this server waits for a job"))
            for needy in self.active:
                yield from self._supply(needy, now)
            return
        if name is None:  # a relay: its launcher ends it once the workers have been refused
            yield Send(peer, Waiting(NEEDS_NAME.message))
            return
        hello = hello._replace(job=name)
        slot = self._slot_for(hello)
        late = hello.rank is None and hello.world is None and self.terms.elastic
        if slot is None and (hello.role != WORKER or late):
            text = f"job {hello.job!r} is not running yet; this {hello.role} waits for it"
            yield Send(peer, Waiting(text))
            return
        doubt = self._doubt(slot, hello)
        if doubt is not None and now - guest.since < SURE:
            yield Send(peer, Waiting(f"{doubt.message}; waiting to see whether that changes"))
        elif doubt is not None:
            yield from self._refuse(peer, hello, doubt)
        else:
            yield from self._join(slot, peer, hello, now)

    def _slot_for(self, hello: Hello) -> Slot | None:
        """Return the job that a Hello names. A finished job matches only its restarted workers."""
        slot = self._jobs.get(hello.job)
        if slot is not None and slot.over and not comes_back(slot.core.members, hello):
            return None
        return slot

    def _doubt(self, slot: Slot | None, hello: Hello) -> Refusal | None:
        """Return why a worker cannot join or start its job right now, or None if it can."""
        if slot is None:
            full = self.terms.full() if len(self.active) >= self.terms.jobs else None
            return self.terms.refusal(hello) or full
        if slot.over or hello.role != WORKER or slot.core.config.elastic:
            return None
        return mismatch(hello, slot.core.config.workers)

    def _refuse(self, peer: bytes, hello: Hello, refusal: Refusal) -> Iterator[Action]:
        self._room.leave(peer)
        who = f"{hello.role[:40]} ({hello.host[:200]}:pid {hello.pid})"
        yield Log("warning", f"{who} refused: {refusal.message}", "refused")
        yield Send(peer, refusal)

    def _join(self, slot: Slot | None, peer: bytes, hello: Hello, now: float) -> Iterator[Action]:
        """Forward a Hello to its job's core, creating the job first if ``slot`` is None."""
        if slot is None:
            try:
                slot = self._begin(hello.job, self.terms.size(hello), now)
            except GradsumError as error:
                yield from self._refuse(peer, hello, Refusal(error.message, error.hint or ""))
                return
            slot.run = hello.run
            past = self._jobs.pop(hello.job, None)
            if past is not None and past.run not in ("", slot.run):  # its workers may be restarted
                self._jobs.setdefault(past.job + make_suffix(past.run), past)
            self._jobs[hello.job] = slot
        yield from self._hand_over(slot, peer, hello, now)
        for other, waiting in self._room.awaiting():
            if not slot.over and resolve_name(waiting, self._jobs) == slot.job:
                yield from self._hand_over(slot, other, waiting, now)

    def _hand_over(self, slot: Slot, peer: bytes, hello: Hello, now: float) -> Iterator[Action]:
        self._room.leave(peer)
        self._bind(slot, peer, hello.role)
        yield from self._feed(slot, Received(peer, self._own(slot, hello)), now)

    def _own(self, slot: Slot, hello: Hello) -> Hello:
        """Return a Hello adjusted for one job of the service.

        A server's memory is divided by the job limit, and a probe connection that could belong to
        another job is removed.
        """
        taken = any(hello.pulse in other.pulses for other in self.active if other is not slot)
        pulse = b"" if taken or not hello.pulse.startswith(PULSE) else hello.pulse
        slot.pulses.add(pulse)
        if hello.role != SERVER:
            hello = identify_run(hello)._replace(job=slot.job)
        return hello._replace(pulse=pulse, memory=hello.memory // self.terms.jobs)

    # -- the jobs ------------------------------------------------------------------------------

    def _feed(self, slot: Slot, event: Event, now: float) -> Iterator[Action]:
        """Pass an event to a job's core, then assign missing servers or clean up if it ended."""
        for action in slot.take(event, now):
            if isinstance(action, Send) and isinstance(action.message, Refusal):
                refusal = action.message
                if not refusal.coordinator:
                    action = Send(action.peer, refusal._replace(hint=f"{refusal.hint}; {NAMES}"))
            if isinstance(action, Log) and not action.text.startswith("job "):
                action = action._replace(text=f"job {slot.job!r}: {action.text}")
            yield action
        if slot.over:
            return
        if slot.core.phase is Phase.IDLE:
            yield from self._end(slot, now)
        else:
            yield from self._supply(slot, now)

    def _supply(self, slot: Slot, now: float) -> Iterator[Action]:
        """Assign idle servers to a job until it has enough or none is available."""
        found = self._room.server(slot.agents, now) if slot.lacking else None
        if found is not None:
            yield from self._hand_over(slot, *found, now)  # recurses for the next server

    def _end(self, slot: Slot, now: float) -> Iterator[Action]:
        """Release a finished job's servers and journal, and retry the admissions it deferred."""
        slot.over = True
        slot.drop()
        for peer in slot.others():
            self._unbind(peer)
            yield self._unknown(peer)
        for peer, hello in slot.core.later:
            self._unbind(peer)
            yield from self._greet(peer, hello, now)
        past = [job for job, each in self._jobs.items() if each.over]
        for job in past[:-REMEMBERED]:
            del self._jobs[job]

    def _unknown(self, peer: bytes) -> Send:
        """Tell an unrecognized process that it must register again."""
        text = f"coordinator {self.name} does not know this process; it must register again"
        hint = "to resume running jobs, restart the coordinator with its --journal"
        return Send(peer, Refusal(text, hint, self.name))

    def _bind(self, slot: Slot, peer: bytes, role: str) -> None:
        self._owners[peer] = slot
        slot.peers[peer] = role

    def _unbind(self, peer: bytes) -> None:
        slot = self._owners.pop(peer, None)
        if slot is not None:
            slot.peers.pop(peer, None)
